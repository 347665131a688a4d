# shellcheck shell=bash
# The guests' side of tests/vm/recovery.

# shellcheck disable=SC2034 # common.sh reads it.
AWAIT_TIMEOUT_S=300
MOUNT=/mnt/db

set_up_cluster() {
    vgcreate vg1 "$(disk pool)"
    cluster init --pool lvm:vg1 --gateway
}

wipe() {
    rm -rf /etc/md99 /var/lib/md99 /run/md99
    vgremove --force --force --yes vg1
}

has_three_voters() {
    cluster status --json | jq -e '([.members[] | select(.voter and .up)] | length) == 3 and (.pools | length) >= 3'
}

has_a_gateway() { cluster list-gateways --json | jq -e 'any(.gateways[]; .up)'; }

is_in_sync() { cluster show-volume db --json | jq -e '.mirrors[0].in_sync.members | length == 3'; }

is_restored() { cluster show-volume db --json | jq -e '.snapshots.restore == null'; }

is_superseded() { prints volume-superseded cluster status --json; }

has_no_backup_running() {
    cluster list-jobs --json | jq -e 'all(.jobs[]; .kind != "backup" or (.state != "waiting" and .state != "running"))'
}

scheduled_backups() { cluster list-backups offsite --json | jq -c '[.backups[] | select(.scheduled) | .id]'; }

has_scheduled_backup_besides() { scheduled_backups | jq -e --argjson old "$1" '. - $old != []'; }

# makes_a_backup COMMAND...: runs the command, which sets a schedule, and waits for that schedule's first backup.
makes_a_backup() {
    local old
    await has_no_backup_running
    old=$(scheduled_backups)
    "$@"
    await has_scheduled_backup_besides "$old"
    await has_no_backup_running
}

# One line for each: the cluster's id, and the backup's name.
backups_of_other_clusters() {
    local own
    own=$(sed -n 's/^id = "\(.*\)"/\1/p' /etc/md99/cluster.toml)
    cluster list-backups offsite --json | jq -r --arg own "$own" '.backups[] | select(.cluster != $own) | "\(.cluster) \(.name)"'
}

# An emulated node needs the longest timeout.
create_volume() {
    local device
    cluster create-volume db --size 16M --stripes 1 --node-timeout 4000
    device=$(connect db)
    mkfs.ext4 -q "$device"
    mount --mkdir "$device" $MOUNT
}

attach() {
    local device
    ! mountpoint -q $MOUNT || return 0
    device=$(connect db)
    mount --mkdir "$device" $MOUNT
}

# record STEP: durably replaces the volume's data, and notes the step and the data's checksum beside it.
record() {
    head -c 1M /dev/urandom >$MOUNT/data
    echo "$1 $(sha256sum <$MOUNT/data)" >$MOUNT/step
    sync -f $MOUNT
}

uncached() { dd if="$MOUNT/$1" bs=1M iflag=direct status=none; }

holds() { equal 'step and checksum' "$(uncached step)" "$1 $(uncached data | sha256sum)"; }

# export_saved_snapshot FILE: the snapshot in which `follow-volume` has kept the writes that no backup has.
export_saved_snapshot() {
    local name
    name=$(cluster list-snapshots db --no-space | grep -o 'before-follow[^ ]*')
    cluster export-image "db@$name" "$1"
}
