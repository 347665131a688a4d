# shellcheck shell=bash
# The guest's side of tests/vm/disks. The volume groups are those of lvm.sh, and the first is on a SATA and an NVMe disk.
# shellcheck source=tests/vm/inside/lvm.sh
. inside/lvm.sh

SATA=/dev/disk/by-id/ata-QEMU_HARDDISK_sata
NVME=/dev/nvme0n1
TANK_MIB=16
MAX_ROUNDS=2000

# Overwrites a part of both mirrors in each round, and reads it back. `expected` has what the volume should hold.
load() {
    local device round at
    device=$(<device)
    for ((round = 0; round < MAX_ROUNDS; round++)); do
        [ ! -e stop ] || return 0
        at=$((round * 2 % TANK_MIB))
        contents "$RANDOM-$round" 2 >part
        truncate -s 2M part
        dd if=part of=expected bs=1M seek=$at conv=notrunc status=none
        dd if=part of="$device" bs=1M seek=$at oflag=direct conv=fsync status=none
        dd if="$device" bs=1M skip=$at count=2 iflag=direct status=none | cmp - part
        echo $round >>written
        sleep 3
    done
    fail "the load was never stopped"
}

# under_load COMMAND...: the load runs from before the command until after it.
under_load() {
    local loader
    rm -f stop
    : >written
    load &
    loader=$!
    trap 'touch stop' EXIT
    await has_written 1
    "$@"
    touch stop
    wait $loader
}

pull() { echo 1 >"/sys/block/${1##*/}/device/../remove"; }

# disks_of GROUP: its devices on one line. A missing disk is `[unknown]`.
disks_of() { pvs --noheadings -o pv_name -S "vg_name=$1" | sort | xargs; }

sorted() { printf '%s\n' "$@" | sort | xargs; }

metrics_of() {
    local address
    address=$(sed -n 's/^metrics_listen = "\(.*\)"/\1/p' "$DEV_DIR/$1/node.toml")
    exec 7<>"/dev/tcp/${address%:*}/${address##*:}"
    printf 'GET /metrics HTTP/1.0\r\nHost: %s\r\n\r\n' "$address" >&7
    timeout 60 cat <&7
}

cluster_starts() {
    await test -b $SATA -a -b $NVME
    vgcreate a $SATA $NVME
    lvcreate -y -L 4M -n foreign a $NVME
    write_file /dev/a/foreign 1
    sha256sum /dev/a/foreign >foreign.sha256
    vgcreate b "$(disk b1)" "$(disk b2)"
    vgcreate c "$(disk c1)" "$(disk c2)"
    lvcreate -y -L 96M --chunksize 128k -T c/pool "$(disk c1)"
    mkfs.ext4 -q "$(disk used)"
    dev_up --lvm a,b,c/pool
    cluster create-volume tank --size ${TANK_MIB}MiB --stripes 2
    # No gateway has this volume open when its disk is pulled.
    cluster create-volume idle --size 4MiB --stripes 1
    cluster unexport-volume idle
    connect tank >device
    contents first $TANK_MIB >expected
    truncate -s ${TANK_MIB}M expected
    dd if=expected of="$(<device)" bs=1M oflag=direct conv=fsync status=none
}

smartctl_is_read_for_sata_and_nvme() {
    await prints "node-1: disk $NVME .serial number nvme. is failing: its reliability" cluster status --json
    prints '^md99_disk_smart_readable.*serial="sata".* 1' metrics_of node-1
    prints '^md99_disk_finding.*code="disk-failing"' metrics_of node-1
    equal 'findings about disks' "$(cluster status --json | jq '[.findings[] | select(.code | startswith("disk-"))] | length')" 1
}

failing_disk_is_copied_while_a_node_is_down() {
    dev kill node-3
    under_load cluster replace-disk node-1/nvme0n1 "$(disk new1)"
    dev start node-3
    equal 'disks of the group' "$(disks_of a)" "$(sorted "$(readlink -e $SATA)" "$(disk new1)")"
    blockdev --flushbufs /dev/a/foreign
    sha256sum --check foreign.sha256
    await healthy
}

pull_and_replace_thick_disk() {
    local old command before
    old=$(disk b2)
    pull "$old"
    await prints "disk $old .serial number b2. has disappeared" cluster status --json
    await has_replicas_out_of_sync

    before=$(head -c 1M "$(disk used)" | sha256sum)
    refused 'holds a signature of the type ext4' cluster replace-disk "node-2/${old##*/}" "$(disk used)"
    refused 'is in use' cluster replace-disk "node-2/${old##*/}" "$(disk c1)"
    equal 'the refused device' "$(head -c 1M "$(disk used)" | sha256sum)" "$before"

    cluster replace-disk "node-2/${old##*/}" "$(disk new2)" >first-attempt 2>&1 &
    command=$!
    await grep 'has started' first-attempt
    kill $command
    await prints 'is being replaced' cluster status --json
    dev kill node-2
    dev start node-2
    # The node refuses the request until it has opened its pools.
    await cluster replace-disk "node-2/${old##*/}" "$(disk new2)" --no-wait
    cluster replace-disk "node-2/${old##*/}" "$(disk new2)"
    prints 'has replaced' cluster replace-disk "node-2/${old##*/}" "$(disk new2)"
}

pulled_thick_disk_is_replaced_despite_interruptions() {
    under_load pull_and_replace_thick_disk
    equal 'disks of the group' "$(disks_of b)" "$(sorted "$(disk b1)" "$(disk new2)")"
    prints "$(disk new2)" replica_field devices b
}

# pull_and_replace_thin_disk OLD_SERIAL NEW_SERIAL
pull_and_replace_thin_disk() {
    pull "$(disk "$1")"
    cluster replace-disk "node-3/$1" "$(disk "$2")"
    equal 'in-sync replicas of idle' "$(cluster show-volume idle --json | jq '.mirrors[0].in_sync.members | length')" 3
}

pulled_thin_disk_is_replaced() {
    under_load pull_and_replace_thin_disk c1 new3
    equal 'disks of the group' "$(disks_of c)" "$(sorted "$(disk c2)" "$(disk new3)")"
    equal 'the thin pool' "$(lv_field lv_size,chunk_size c/pool)" 96.00m128.00k
}

only_disk_of_a_group_is_replaced() {
    vgreduce c "$(disk c2)"
    await prints '^md99_disk_smart_readable.*serial="new3"' metrics_of node-3
    under_load pull_and_replace_thin_disk new3 new4
    equal 'disks of the group' "$(disks_of c)" "$(disk new4)"
}

every_byte_is_right() {
    replicas_agree tank
    replicas_agree idle
    dd if="$(<device)" bs=1M iflag=direct status=none | cmp - expected
}
