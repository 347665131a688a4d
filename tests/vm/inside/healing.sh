# shellcheck shell=bash
# The guest's side of tests/vm/healing. The volume groups are those of lvm.sh.
# shellcheck source=tests/vm/inside/lvm-faults.sh
. inside/lvm-faults.sh

has_one_replica_in() { [ "$(replica_field lv_name "$1" | grep -c .)" = 1 ]; }

cluster_starts() {
    vgcreate a "$(disk a1)"
    vgcreate b /dev/disk/by-id/virtio-b?
    vgcreate c "$(disk thin)"
    lvcreate -y -L 160M -T c/pool
    dev_up --lvm a,b,c/pool
    cluster create-volume tank --size 16MiB --stripes 1
    write_data
}

replica_moves_to_another_disk() {
    local before
    before=$(replica_field devices b)
    cluster move-replica tank --from node-2 --to node-2
    await has_one_replica_in b
    [ "$(replica_field devices b)" != "$before" ] || fail "the replica is still on $before"
    recovers
}

replica_of_a_dead_disk_is_rebuilt_without_a_command() {
    local device
    device=$(replica_field devices b | sed 's/(.*//')
    cluster set-cluster --rebuild-after 5s
    echo 1 >"/sys/block/${device##*/}/device/../remove"
    write_data
    await prints 'physical volume .* is missing' cluster status
    # LVM creates nothing in a volume group that lacks a disk, until the operator drops that disk.
    drop_missing_disk b
    # The replica may keep its pool's name, because an empty disk takes over the dead one's number.
    await has_one_replica_in b
    recovers
}

volume_is_recovered_from_its_logical_volumes() {
    local member
    write_data
    cluster disconnect-volume tank
    dev down
    vgchange -ay a b c
    cluster read-replicas --output tank.img /dev/a /dev/b /dev/c
    cmp -n $((DATA_MIB << 20)) tank.img data

    for member in "$DEV_DIR"/*/state; do rm -f "$member/raft.redb"; done
    for member in node-{1..3} witness-{1,2} gateway-1; do dev start "$member"; done
    await cluster recover-cluster --force
    await cluster export-volume tank
    recovers
}
