# shellcheck shell=bash
# The guest's side of tests/vm/lvm. node-1 has the volume group a, node-2 has b, and node-3 has the thin pool c/pool.

MOUNT=/mnt
VOLUME_MIB=72
STRIPES=3

# Restarts the cluster of an earlier run in the same directory.
resume() { [ ! -d "$DEV_DIR" ] || dev_up >/dev/null; }

# lv_field FIELD LVS_ARGUMENT...: one line per logical volume.
lv_field() { lvs --noheadings -o "$@" | tr -d ' '; }

# replica_field FIELD [VG]: the same for md99's logical volumes.
replica_field() { lv_field "$1" -S 'lv_name=~^md99-' "${@:2}"; }

thin_percent() { lv_field data_percent c/pool | cut -d. -f1; }

replicas_out_of_sync() {
    cluster status --json | jq '[.volumes[].mirrors[] | (.replicas | length) - (.in_sync.members | length)] | add'
}

has_replicas_out_of_sync() { [ "$(replicas_out_of_sync)" -gt 0 ]; }

mount_tank() { mountpoint -q $MOUNT || mount "$(connect tank)" $MOUNT; }

cluster_starts_on_thick_and_thin_pools() {
    vgcreate a /dev/disk/by-id/virtio-a?
    vgcreate b /dev/disk/by-id/virtio-b?
    vgcreate c "$(disk thin)"
    # Without zeroing, a new thin chunk exposes whatever the disk held.
    lvcreate -y -L 160M --zero n --chunksize 128k -T c/pool
    lvcreate -y -L 4M -n foreign a
    write_file /dev/a/foreign 1
    sha256sum /dev/a/foreign >foreign.sha256
    dev_up --lvm a,b,c/pool
    cluster create-volume tank --size ${VOLUME_MIB}MiB --stripes $STRIPES --chunk-size 256KiB
    await healthy
    equal 'behaviour of the full thin pool' "$(lv_field lv_when_full c/pool)" error
}

each_disk_carries_one_mirror() {
    equal 'disks under the thick replicas' "$(replica_field devices a b | sed 's/([0-9]*)//g' | sort)" \
        "$(readlink -e /dev/disk/by-id/virtio-[ab]? | sort)"
    equal 'thin replicas' "$(replica_field lv_name c | wc -l)" $STRIPES
}

old_data_reads_as_zeroes() {
    local device target sector
    device=$(connect tank)
    grep -q old-data "$(replica_field lv_path b | sed -n 1p)" || fail "the new replica holds no old data to hide"
    # Single sectors allocate a part of a block and of a thin chunk. These nine reach every replica of every mirror.
    truncate -s ${VOLUME_MIB}M expected
    for target in "$device" expected; do
        for sector in $(seq 9 512 4608); do
            echo new-data | dd of="$target" seek="$sector" conv=sync,notrunc,fsync status=none
        done
    done
    dd if="$device" bs=1M iflag=direct status=none | cmp - expected
    replicas_agree
}

# Writes files until `stop` exists, and lists each in `written` once it is durable. It reuses 16 names.
write_files() {
    local number
    for ((number = 0; number < 100000; number++)); do
        [ ! -e stop ] || return 0
        rm -f $MOUNT/file-$((number - 16))
        write_file $MOUNT/file-$number 1
        echo file-$number >>written
    done
}

has_written() { [ "$(wc -l <written)" -ge "$1" ]; }

await_progress() { await has_written $(($(wc -l <written) + 4)); }

check_files() {
    local name
    umount $MOUNT
    mount_tank
    for name in $(tail -n 16 written); do check_file "$MOUNT/$name" 1; done
}

files_survive_killed_nodes() {
    local writer
    mkfs.ext4 -q -F "$(connect tank)"
    mount_tank
    rm -f stop
    : >written
    write_files &
    writer=$!
    await_progress
    dev kill node-1
    await_progress
    dev kill node-3
    await_progress
    dev start node-1
    dev start node-3
    await_progress
    touch stop
    wait $writer
    await healthy
    # Only the replicas that were resynchronised remain to be read.
    dev kill node-2
    check_files
    dev start node-2
    await healthy
    umount $MOUNT
    e2fsck -fn "$(connect tank)"
    replicas_agree
}

disconnect_refuses_a_mounted_device() {
    mount_tank
    refused 'mounted' cluster disconnect-volume tank
    write_file $MOUNT/still-connected 1
}

user_signatures_are_hidden_from_the_host() {
    local replicas
    mapfile -t replicas < <(replica_field lv_path)
    equal replicas ${#replicas[@]} $((3 * STRIPES))
    prints ext4 wipefs "$(connect tank)"
    equal 'signatures on the replicas' "$(wipefs "${replicas[@]}")" ''
}

thin_percent_is_below() { [ "$(thin_percent)" -lt "$1" ]; }

discard_returns_thin_space() {
    local full
    mount_tank
    fstrim $MOUNT
    write_file $MOUNT/large 24
    full=$(thin_percent)
    rm $MOUNT/large
    sync -f $MOUNT
    fstrim -v $MOUNT
    # The file took about 14 % of the pool.
    await thin_percent_is_below $((full - 10))
    check_files
}

io_continues_when_the_thin_pool_is_full() {
    local pool_mib
    mount_tank
    pool_mib=$(lv_field lv_size --units m --nosuffix c/pool | cut -d. -f1)
    lvcreate -y -V 1G -T c/pool -n filler
    dd if=/dev/zero of=/dev/c/filler bs=1M count=$((pool_mib * (85 - $(thin_percent)) / 100)) oflag=direct status=none
    await prints 'lvextend' cluster status
    refused 'no space|error' dd if=/dev/zero of=/dev/c/filler bs=1M oflag=direct
    write_file $MOUNT/while-full 16
    await prints 'c/pool is full' cluster status
    await has_replicas_out_of_sync
    check_files
    lvremove -y c/filler
    await healthy
    check_file $MOUNT/while-full 16
    replicas_agree
}

has_no_replicas() {
    local names
    names=$(replica_field lv_name) && [ -z "$names" ]
}

delete_removes_only_our_volumes() {
    ! mountpoint -q $MOUNT || umount $MOUNT
    cluster disconnect-volume tank
    cluster delete-volume tank --yes
    await has_no_replicas
    sha256sum -c foreign.sha256
    equal 'remaining logical volumes' "$(lv_field lv_full_name | xargs)" 'a/foreign c/pool'
}

# A failed internal check ends no daemon, so only the logs show it.
no_daemon_has_panicked() {
    local status=0
    grep -a 'panicked at' "$DEV_DIR"/*/log || status=$?
    equal 'the status of grep' $status 1
}
