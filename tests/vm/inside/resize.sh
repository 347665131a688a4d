# shellcheck shell=bash
# The stages of tests/vm/lvm that grow a volume. They use the cluster of lvm.sh, after its own volume is deleted.

MOUNT=/mnt

has_size() { [ "$(blockdev --getsize64 "$1")" -eq $(($2 << 20)) ]; }

# The distinct sizes of md99's logical volumes, in MiB.
replica_sizes() { lvs --noheadings -o lv_size --units m --nosuffix -S 'lv_name=~^md99-' | cut -d. -f1 | tr -d ' ' | sort -u; }

# grow_to DEVICE MIB: grows the volume and its mounted file system.
grow_to() {
    cluster resize-volume grown --size "$2MiB"
    iscsiadm -m session --rescan
    await has_size "$1" "$2"
    resize2fs "$1"
}

mounted_ext4_grows_online() {
    local device before
    cluster create-volume grown --size 24MiB --stripes 3 --chunk-size 256KiB
    device=$(connect grown)
    mkfs.ext4 -q -F "$device"
    mount "$device" $MOUNT
    write_file $MOUNT/before 8
    before=$(replica_sizes)
    grow_to "$device" 60
    [ "$(replica_sizes)" -gt "$before" ] || fail "the logical volumes were not extended"
    write_file $MOUNT/larger-than-the-old-volume 26

    # node-2 misses the second resize, and then holds the only replicas.
    dev kill node-2
    grow_to "$device" 96
    write_file $MOUNT/while-away 26
    dev start node-2
    await healthy
    equal 'sizes of the logical volumes' "$(replica_sizes | wc -l)" 1
    dev kill node-1
    dev kill node-3
    umount $MOUNT
    e2fsck -fn "$device"
    mount "$device" $MOUNT
    check_file $MOUNT/before 8
    check_file $MOUNT/larger-than-the-old-volume 26
    check_file $MOUNT/while-away 26
    umount $MOUNT
    dev start node-1
    dev start node-3
    await healthy
    replicas_agree grown

    refused 'cannot shrink' cluster resize-volume grown --size 48MiB
    refused 'pool' cluster resize-volume grown --size 2GiB
    cluster disconnect-volume grown
    cluster delete-volume grown --yes
    await has_no_logical_volumes
}

# The disks under md99's logical volumes in the volume group a.
disks_in_a() { lvs --noheadings -o devices -S 'lv_name=~^md99-' a | sed 's/([0-9]*)//g' | tr -d ' ' | sort -u; }

resize_needs_one_move() { [ "$(cluster resize-volume grown --size 64MiB --dry-run --json | jq '.moves | length')" = 1 ]; }

has_one_disk_in_a() { [ "$(disks_in_a | wc -l)" -eq 1 ]; }

thick_replica_leaves_its_full_disk_to_grow() {
    local device full
    cluster create-volume grown --size 24MiB --stripes 1
    device=$(connect grown)
    mkfs.ext4 -q -F "$device"
    mount "$device" $MOUNT
    write_file $MOUNT/before 8
    full=$(disks_in_a)
    lvcreate -y -l 100%PVS -n filler a "$full"
    await resize_needs_one_move
    refused 'are needed there' cluster resize-volume grown --size 64MiB --no-move
    refused 'largest size that fits' cluster resize-volume grown --size 400MiB

    grow_to "$device" 64
    await has_one_disk_in_a
    [ "$(disks_in_a)" != "$full" ] || fail "the replica is still on the full disk"
    write_file $MOUNT/larger-than-the-old-volume 26
    umount $MOUNT
    e2fsck -fn "$device"
    mount "$device" $MOUNT
    check_file $MOUNT/before 8
    check_file $MOUNT/larger-than-the-old-volume 26
    umount $MOUNT
    await healthy
    replicas_agree grown

    lvremove -y a/filler
    cluster disconnect-volume grown
    cluster delete-volume grown --yes
    await has_no_logical_volumes
}

has_no_logical_volumes() { [ -z "$(replica_sizes)" ]; }
