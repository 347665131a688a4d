# shellcheck shell=bash
# The hosts' side of tests/vm/upgrade. The iSCSI writer is that of multipath.sh, and the share's workers are in nfs_load.py.
# shellcheck source=tests/vm/inside/multipath.sh
. inside/multipath.sh

export DEBIAN_FRONTEND=noninteractive
# The writer shares an emulated CPU with a node.
export LOAD_PAUSE_S=3
# The NVMe writer overwrites this many MiB in turn.
NVME_MIB=16
# An upgrade of emulated hosts, or a throttled backup, may take this long.
LONG_TIMEOUT_S=3000
SHARE_ADDRESS=10.0.0.50
SHARE_MOUNT=/srv/share

# in_background FUNCTION: its output goes to FUNCTION.log, and its exit status to FUNCTION.status.
in_background() {
    rm -f "$1.status"
    setsid -f bash -c "(. inside/common.sh; . inside/upgrade.sh; $1); echo \$? >$1.status" >"$1.log" 2>&1
}

await_end() {
    await test -s "$1.status"
    cat "$1.log"
    equal "exit status of $1" "$(<"$1.status")" 0
}

unpack() { tar -x -m -f /dev/disk/by-id/virtio-package "$1"; }

install_old_package() {
    await test -b /dev/disk/by-id/virtio-package
    disable_busy_polling
    # The image's dpkg does not sync, so a power cut would damage what it has installed.
    sed -i /force-unsafe-io/d /etc/dpkg/dpkg.cfg.d/*
    unpack old.deb
    dpkg --install old.deb
    rm old.deb
}

client_token() { cluster create-token --role client --no-vote --admin | grep -om 1 'md99-[^ ]*'; }

is_complete() {
    cluster status --json |
        jq -e '.health == "HEALTHY" and ([.members[] | select(.voter)] | length) == 3 and ([.gateways[] | select(.up)] | length) == 2'
}

# The exit status is the health.
status() { cluster status --json || true; }

is_down() { [ "$(status | jq --arg name "$1" '.members[] | select(.name == $name) | .up')" = false ]; }

start_writer() {
    # An emulated node needs the longest timeout, and may be away for so long that its replicas would move.
    cluster set-cluster --rebuild-after never
    cluster create-volume tank --size 48M --stripes 1 --node-timeout 4000 --gateway server2-gw --gateway server3-gw
    connect_and_load
    cluster create-volume fast --size ${NVME_MIB}M --stripes 1 --node-timeout 4000 --protocol nvme \
        --gateway server3-gw --gateway server2-gw
    connect fast >nvme-device
    : >nvme-written
    in_background nvme_load
    await nvme_has_written 1
}

# Verifies each MiB just before it overwrites it, and all of them once `stop` exists.
nvme_load() {
    local round slot
    for ((round = 0; round < 100000; round++)); do
        [ ! -e stop ] || break
        slot=$((round % NVME_MIB))
        [ $round -lt $NVME_MIB ] || check_nvme_slot $slot
        head -c 1M /dev/urandom >slot-$slot
        dd if=slot-$slot of="$(<nvme-device)" bs=1M seek=$slot oflag=direct conv=fsync,nocreat status=none
        echo $round >>nvme-written
        sleep $LOAD_PAUSE_S
    done
    for slot in slot-*; do check_nvme_slot "${slot#slot-}"; done
}

check_nvme_slot() { dd if="$(<nvme-device)" bs=1M skip="$1" count=1 iflag=direct status=none | cmp - "slot-$1"; }

nvme_has_written() {
    [ ! -e nvme_load.status ] || fail "the NVMe load ended: $(cat nvme_load.log)"
    [ "$(wc -l <nvme-written)" -ge "$1" ]
}

has_both_nvme_paths() { [ "$(cat /sys/class/nvme/*/state | xargs)" = 'live live' ]; }

mount_share() { mount --mkdir -t nfs4 $SHARE_ADDRESS:/ $SHARE_MOUNT; }

start_share() {
    cluster create-share home --size 64M --stripes 1 --node-timeout 4000 --gateway server2-gw --gateway server3-gw \
        --floating-ip $SHARE_ADDRESS/24 --allow 10.0.0.0/24
    mount_share
    : >events
    # The workers expect the share at /mnt, where the iSCSI volume is, so they get their own mount namespace.
    systemd-run --quiet --same-dir --unit share-load unshare --mount \
        sh -c "umount /mnt && mount --bind $SHARE_MOUNT /mnt && exec python3 inside/nfs_load.py holder writer"
    await_steady_state
}

share_is_served_by() {
    cluster list-shares --json | jq -e --arg owner "$1" '.shares[] | select(.name == "home") | .state == "served" and .owner == $owner'
}

# The holder writes under its lock, and the writer reads back all that it has written. Each then removes its file.
await_share_progress() {
    touch {holder,writer}.asked
    await share_load_has_answered
}

# A worker logs a fault before it answers, so the log is read last.
share_load_has_answered() {
    local unanswered
    unanswered=$(find . -maxdepth 1 -name '*.asked')
    if grep -m 5 FAULT events; then fail "the share's load has seen a fault"; fi
    systemctl --quiet is-active share-load || fail "the share's load ended: $(journalctl --no-pager -n 20 -u share-load)"
    [ -z "$unanswered" ]
}

# The share's server must still know the lock of the other host.
lock_is_refused() {
    mount_share
    refused BlockingIOError python3 -c \
        "import fcntl; file = open('$SHARE_MOUNT/lock', 'r+'); fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)"
    umount $SHARE_MOUNT
}

stop_and_verify_share() {
    await_share_progress
    systemctl stop share-load
    cat events
    if grep -q FAULT events; then fail "the share's load has seen a fault"; fi
    echo "$(stat -c %s "$SHARE_MOUNT/$HOSTNAME/data") bytes were written"
    umount $SHARE_MOUNT
}

# The gateway's unit can write only to its state directory.
add_backup_repository() {
    install -d -o md99 -m 700 /var/lib/md99/gateway/test-repository
    cluster add-repository store /var/lib/md99/gateway/test-repository --no-key
}

# backups_are FILTER: jq's filter holds for the list of jobs on the repository.
backups_are() {
    cluster list-jobs --json |
        jq -e 'def ended: .state != "waiting" and .state != "running";'"[.jobs[] | select(.repository == \"store\")] | $1"
}

# Keeps a slow backup of each volume running until `stop` exists. One that cannot start during a restart is tried again.
back_up() {
    local round volume
    for ((round = 0; round < 10000; round++)); do
        [ ! -e stop ] || return 0
        for volume in tank fast; do
            if backups_are "all(.volume != \"$volume\" or ended)" >/dev/null; then
                cluster backup-volume $volume --to store --limit 64KiB --no-wait || true
            fi
        done
        sleep 10
    done
}

start_backups() {
    in_background back_up
    await backups_are 'any(.state == "running" and .transferred_bytes > 0)'
}

gateway_start_s() { date +%s -d "$(systemctl show --value -p ExecMainStartTimestamp md99-gateway)"; }

# has_backup_across UNIX_S
has_backup_across() { backups_are "any(.state == \"done\" and .created_unix_ms < ${1}000 and .updated_unix_ms > ${1}000)"; }

verify_backups() {
    await_end back_up
    AWAIT_TIMEOUT_S=$LONG_TIMEOUT_S await backups_are 'all(ended)'
    cluster list-jobs
    backups_are 'all(.state == "done")'
    cluster verify-backup store/tank@latest
    cluster verify-backup store/fast@latest
    cluster verify-repository store
}

await_all_loads() {
    await_progress
    await nvme_has_written $(($(wc -l <nvme-written) + 2))
    await_share_progress
}

await_steady_state() {
    await is_complete
    await has_paths 2
    await has_both_nvme_paths
    await_all_loads
}

daemons() { systemctl show -p Id -p InvocationID md99-node md99-gateway md99-shares; }

record_daemons() { daemons >recorded; }

daemons_are_unchanged() { daemons | diff recorded -; }

# The new program runs the upgrade, so the operator's host gets the package first.
install_new_package() {
    record_daemons
    unpack new.deb
    apt-get install -y ./new.deb
    daemons_are_unchanged
    shutdown_guard_is_armed
    await_steady_state
}

upgrade() { cluster upgrade --ssh root --yes "${1-/root/new.deb}"; }

start_upgrade() { in_background upgrade; }

# The plan's line has further steps, so only the line of progress matches.
is_at_step() {
    [ ! -e upgrade.status ] || fail "the upgrade ended early: $(cat upgrade.log)"
    grep -q ": $1\$" upgrade.log
}

await_upgrade_step() { AWAIT_TIMEOUT_S=$LONG_TIMEOUT_S await is_at_step "$1"; }

# The upgrade either outlasts the reboot, or stops and says how to continue.
await_upgrade_end() {
    AWAIT_TIMEOUT_S=$LONG_TIMEOUT_S await test -s upgrade.status
    cat upgrade.log
    [ "$(<upgrade.status)" = 0 ] || grep -q 'continues where it stopped' upgrade.log
}

# add_apt_source KEY
add_apt_source() {
    (cd /srv && unpack apt)
    echo "deb [signed-by=/srv/apt/$1.asc] file:/srv/apt ./" >/etc/apt/sources.list.d/md99.list
}

unit_state() { systemctl show --value -p ActiveState "$1"; }

# runs_the_new_package VERSION
runs_the_new_package() {
    local unit pid
    equal 'installed version' "$(dpkg-query --show --showformat '${Version}' md99 | sed 's/-[^-]*$//')" "$1"
    equal 'state of md99-shares' "$(unit_state md99-shares)" "$(unit_state md99-gateway)"
    for unit in md99-node md99-gateway md99-shares; do
        pid=$(systemctl show --value -p MainPID $unit)
        # A replaced file's link ends in "(deleted)".
        [ "$pid" = 0 ] || equal "program of $unit" "$(readlink "/proc/$pid/exe")" /usr/bin/md99
    done
    equal 'failed units' "$(systemctl list-units --failed --plain --no-legend 'md99-*')" ''
}

runs_the_rebuilt_package() {
    runs_the_new_package "$1"
    equal "the program's end" "$(tail -c 8 /usr/bin/md99)" rebuilt
}

no_unit_is_disabled() { status | jq -e '.findings | all(.code != "unit-disabled")'; }

disabled_unit_is_reported() {
    local unit
    for unit in md99-node md99-gateway; do
        systemctl disable $unit
        await prints "$unit.service is not enabled" status
        systemctl enable $unit
        await no_unit_is_disabled
    done
}

has_one_build() {
    [ "$(status | jq -r '[.members[], .gateways[] | "cluster \(.version) (build \(.build))"] | unique[]')" = "$(cluster --version)" ]
}

# cluster_is_at VERSION FEATURE_LEVEL
cluster_is_at() {
    await has_one_build
    equal 'versions and feature level' "$(status | jq -c '[([.members[], .gateways[] | .version] | unique), .feature_level]')" \
        "[[\"$1\"],$2]"
}
