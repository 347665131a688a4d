# shellcheck shell=bash
# The guest's side of `tests/vm/lvm --long`: each fault must get a clear message and lose nothing.
# shellcheck source=tests/vm/inside/lvm.sh
. inside/lvm.sh

DATA_MIB=3

# Overwrites a part of every mirror with new data.
write_data() {
    contents "$RANDOM" $DATA_MIB >data
    truncate -s ${DATA_MIB}M data
    dd if=data of="$(connect tank)" bs=1M oflag=direct conv=fsync status=none
}

check_data() { dd if="$(connect tank)" bs=1M count=$DATA_MIB iflag=direct status=none | cmp - data; }

recovers() {
    await healthy
    check_data
    replicas_agree
}

first_replica() { replica_field lv_full_name "$1" | sed -n 1p; }

unusable_volume_groups_are_refused() {
    local up=(/usr/local/bin/cluster dev up --dir /tmp/refused --base-port 0 --portal 127.0.0.1:0 --lvm) before
    before=$(vgs -o vg_name,vg_seqno)
    refused 'nowhere does not exist.*vgcreate' "${up[@]}" a,b,nowhere
    refused 'no thin pool a/foreign' "${up[@]}" a/foreign,b,c/pool
    refused 'a twice' "${up[@]}" a,b,a
    refused 'install the lvm2 package' env PATH=/nowhere "${up[@]}" a,b,c/pool
    refused 'needs root' setpriv --reuid=nobody --regid=nogroup --clear-groups "${up[@]}" a,b,c/pool
    cat "$DEV_DIR/node-1/node.toml" - >twice.toml <<<$'[[pools]]\nname = "again"\nlvm = "a"'
    refused 'both use a' cluster check-config twice.toml
    [ ! -e /tmp/refused/dev.toml ] || fail "a refused cluster was created"
    equal 'volume groups' "$(vgs -o vg_name,vg_seqno)" "$before"
}

node_2_has_no_capacity() {
    cluster status --json | jq -e '[.pools[] | select(.node == 2) | .capacity] | add == 0'
}

full_volume_group_is_refused() {
    lvcreate -y -l 100%FREE -n everything b
    await node_2_has_no_capacity
    refused 'has 0 B left' cluster create-volume tank --size 12MiB --stripes $STRIPES --chunk-size 256KiB
    has_no_replicas
    lvremove -y b/everything
    await eval '! node_2_has_no_capacity'
    await healthy
}

# Returns as soon as the number of active replicas differs from $1, so that the power fails in mid-operation.
await_first_change() {
    local deadline=$((SECONDS + AWAIT_TIMEOUT_S)) devices
    shopt -s nullglob
    while devices=(/dev/mapper/?-md99*) && [ ${#devices[@]} = "$1" ]; do
        [ $SECONDS -lt $deadline ] || fail "no logical volume was created or removed"
        sleep 0.05
    done
    echo "cutting the power with ${#devices[@]} of $((3 * STRIPES)) replicas"
}

begin_create() {
    sync
    cluster create-volume tank --size 12MiB --stripes $STRIPES --chunk-size 256KiB &>create.log &
    await_first_change 0
}

create_completes() {
    resume
    await prints 'volume tank: .* ready, .* open on' cluster status
    each_disk_carries_one_mirror
    write_data
    recovers
}

removed_volume_is_rebuilt() {
    dev kill node-2
    lvremove -y "$(first_replica b)"
    write_data
    dev start node-2
    await prints 'was gone and has been recreated' cluster status
    recovers
}

foreign_volume_with_our_name_is_kept() {
    local name tags tag
    name=$(first_replica a)
    dev kill node-1
    lvremove -y "$name"
    lvcreate -y -L 16M -n "${name#*/}" a "$(disk a3)"
    write_file "/dev/$name" 1
    sha256sum <"/dev/$name" >impostor.sha256
    dev start node-1
    await prints "lvrename $name" cluster status
    write_data
    lvrename "$name" a/impostor
    recovers
    # With this node's tags and a replica ID that raft does not know, it is reported and still kept.
    tags=$(lv_field lv_tags "$name" | sed "s/replica=[^,]*/replica=$(</proc/sys/kernel/random/uuid)/")
    for tag in ${tags//,/ }; do lvchange --addtag "$tag" a/impostor; done
    await prints 'a/impostor is unknown to the cluster' cluster status
    sha256sum -c impostor.sha256 </dev/a/impostor
    lvremove -y a/impostor
}

resized_volumes_lose_nothing() {
    local name
    lvextend -L +4M "$(first_replica a)"
    await prints 'enlarged by hand' cluster status
    name=$(first_replica b)
    lvreduce -f -L 4M "$name"
    write_data
    await prints "was shrunk.*lvremove $name" cluster status
    check_data
    await lvremove -y "$name"
    recovers
}

pull_disk() {
    local device
    device=$(disk "$1")
    echo 1 >"/sys/block/${device##*/}/device/../remove"
    write_data
    await prints 'physical volume .* is missing' cluster status
    equal 'replicas out of sync' "$(replicas_out_of_sync)" 1
    check_data
}

# has_closed_partial_volumes GROUP
has_closed_partial_volumes() {
    local open
    open=$(lv_field lv_device_open "$1" --binary -S lv_health_status=partial) && [[ $open = *0* && $open != *1* ]]
}

# drop_missing_disk GROUP: `status` can name the disk up to one round of maintenance before the node closes its replica.
drop_missing_disk() {
    await has_closed_partial_volumes "$1"
    vgreduce --removemissing --force "$1"
}

missing_disk_costs_only_its_replica() {
    pull_disk b2
    echo 1 >/sys/bus/pci/rescan
    recovers

    # The second disk comes back blank, as a replacement.
    pull_disk b3
    drop_missing_disk b
    echo 1 >/sys/bus/pci/rescan
    await disk b3
    wipefs -a "$(disk b3)"
    vgextend b "$(disk b3)"
    recovers
}

hung_lvm_does_not_stall_io() {
    # Every LVM command on the volume group waits for this lock.
    exec 9>/run/lock/lvm/V_a
    flock 9
    await prints 'has not finished' cluster status
    write_data
    check_data
    equal 'replicas out of sync' "$(replicas_out_of_sync)" 0
    exec 9>&-
    recovers
}

io_continues_when_thin_metadata_is_full() {
    local id
    # Each empty thin device takes one of the 1024 metadata blocks.
    for id in {1000..3000}; do dmsetup message c-pool-tpool 0 "create_thin $id" || break; done
    dmsetup status c-pool-tpool
    await prints 'lvextend --poolmetadatasize' cluster status
    DATA_MIB=12
    write_data
    await has_replicas_out_of_sync
    check_data
    lvextend --poolmetadatasize +4M c/pool
    recovers
}

begin_delete() {
    cluster disconnect-volume tank
    sync
    cluster delete-volume tank --yes &>delete.log &
    await_first_change $((3 * STRIPES))
}

has_no_volumes() { cluster status --json | jq -e '.volumes == []'; }

delete_completes() {
    resume
    await has_no_replicas
    # Raft learns of each removal after it has happened.
    await has_no_volumes
    sha256sum -c foreign.sha256
}

initiator_outlasts_a_stopped_gateway() {
    local device writer
    cluster create-volume tank --size 12MiB --stripes 1
    device=$(connect tank)
    write_data
    dev kill gateway-1
    dd if=data of="$device" bs=1M seek=$DATA_MIB oflag=direct conv=fsync status=none &
    writer=$!
    # Longer than open-iscsi's default replacement timeout, after which the write would fail.
    sleep 130
    dev start gateway-1
    wait $writer
    dd if="$device" bs=1M skip=$DATA_MIB count=$DATA_MIB iflag=direct status=none | cmp - data
    equal 'device path' "$(connect tank)" "$device"
    dev kill gateway-1
    cluster disconnect-volume tank
    await test ! -e "$device"
}
