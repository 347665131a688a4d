# shellcheck shell=bash
# The guest's side of tests/vm/snapshots. node-1 has the volume group a, and node-2 has the thin pool c/pool.
# shellcheck source=tests/vm/inside/lvm.sh
. inside/lvm.sh

VOLUME_MIB=48
# Has one file for each completed snapshot of tank that must still exist, with the checksum of its contents.
RECORDED=recorded

area_field() { lv_field "$1" -S 'lv_name=~^md99-.*-area$' "${@:2}"; }

has_no_areas() {
    local names
    names=$(area_field lv_name) && [ -z "$names" ]
}

snapshot_names() { cluster list-snapshots tank --no-space --json | jq -r '.snapshots[].name'; }

checksum() { cluster export-image "tank@$1" - | cksum; }

record() {
    checksum "$1" >unrecorded
    sync unrecorded
    mv unrecorded "$RECORDED/$1"
    sync $RECORDED
}

check_recorded() {
    local file
    for file in "$RECORDED"/*; do equal "contents of ${file#*/}" "$(checksum "${file#*/}")" "$(<"$file")"; done
}

create_tank() {
    rm -rf $RECORDED
    mkdir $RECORDED
    cluster create-volume tank --size "${1}MiB" --stripes 1 --replicas 2
    await healthy
}

cluster_starts() {
    vgcreate a "$(disk thick)"
    vgcreate c "$(disk thin)"
    # Without zeroing, a new thin chunk exposes whatever the disk held.
    lvcreate -y -L 960M --zero n --chunksize 128k -T c/pool
    dev_up --nodes 2 --witnesses 1 --lvm a,c/pool
    create_tank $VOLUME_MIB
    has_no_areas
}

# check_clone SNAPSHOT: the clone has a consistent file system, with the file that was synced just before the snapshot.
check_clone() {
    local device
    cluster clone-volume "tank@$1" "$1"
    device=$(connect "$1")
    if [ "$1" = frozen ]; then
        ! prints needs_recovery dumpe2fs -h "$device" || fail "the file system was not frozen"
        e2fsck -fn "$device"
    fi
    mkdir -p /clone
    mount "$device" /clone
    check_file "/clone/before-$1" 1
    [ ! -e "/clone/after-$1" ] || fail "the snapshot has a file that was written after it"
    write_file /clone/own 1
    umount /clone
    e2fsck -fn "$device"
    cluster disconnect-volume "$1"
}

# snapshot_between_files NAME [OPTION...]
snapshot_between_files() {
    await_progress
    write_file "$MOUNT/before-$1" 1
    cluster create-snapshot tank --name "$@"
    write_file "$MOUNT/after-$1" 1
    rm "$MOUNT/before-$1"
    record "$1"
}

clones_of_ext4_under_load_have_the_synced_files() {
    local writer
    mkfs.ext4 -q -F -b 4096 "$(connect tank)"
    mount_tank
    rm -f stop
    : >written
    write_files &
    writer=$!
    snapshot_between_files busy
    snapshot_between_files frozen --freeze
    await_progress
    touch stop
    wait $writer
    check_clone busy
    check_clone frozen
    check_files
    check_recorded
    equal 'snapshot areas' "$(area_field vg_name | xargs)" 'a c'
    equal 'signatures on the areas' "$(area_field lv_path | xargs wipefs)" ''
}

each_replica_serves_the_snapshots_alone() {
    local node
    for node in node-1 node-2; do
        await healthy
        dev kill $node
        check_recorded
        dev start $node
    done
    replicas_agree
}

thick_area_exceeds() { [ "$(area_field lv_size --units m --nosuffix a | cut -d. -f1)" -gt "$1" ]; }

# A new area has less than 300 MiB, and is extended when less than 128 MiB of it are left.
thick_area_is_extended_ahead_of_need() {
    local number
    ! thick_area_exceeds 300 || fail "the area has been extended already"
    contents rewritten 12 >filler
    for number in {1..12}; do
        cluster create-snapshot tank --name "filled-$number"
        dd if=filler of=$MOUNT/filler bs=1M count=12 oflag=direct conv=notrunc,fsync status=none
    done
    await thick_area_exceeds 300
    check_recorded
    await healthy
}

deleting_the_snapshots_returns_their_space() {
    local name
    for name in busy frozen; do cluster delete-volume $name --yes; done
    for name in $(snapshot_names); do cluster delete-snapshot "tank@$name"; done
    await has_no_areas
    # The replica itself takes less than 6 % of the thin pool.
    await thin_percent_is_below 6
    check_files
    umount $MOUNT
    e2fsck -fn "$(connect tank)"
    replicas_agree
}

small_volume_is_created() {
    cluster disconnect-volume tank
    cluster delete-volume tank --yes
    await has_no_replicas
    create_tank 8
}

# Takes and deletes snapshots until the power fails.
churn() {
    local number
    for number in {1..200}; do
        cluster create-snapshot tank --name "churn-$number" || continue
        cluster delete-snapshot "tank@churn-$((number - 1))" || true
    done
}

# begin_round NUMBER: records one more snapshot under load, and returns when the power is to fail. In even rounds, that is
# while the oldest snapshot is merged into the replicas' data.
begin_round() {
    local device oldest
    device=$(connect tank)
    fio --name=load --filename="$device" --rw=randwrite --bsrange=4k-64k --direct=1 --ioengine=libaio --iodepth=4 \
        --fsync=16 --refill_buffers --randseed="$1" --rate_iops=40 --time_based --runtime=900 &>load.log &
    await has_taken_writes "$device" "$(writes_to "$device")"
    cluster create-snapshot tank --name "$(printf round-%02d "$1")"
    record "$(printf round-%02d "$1")"
    kill -0 $!
    sync
    if (($1 % 2 == 0)); then
        oldest=$(find $RECORDED -type f | sort | sed -n 1p)
        rm "$oldest"
        sync $RECORDED
        cluster delete-snapshot "tank@${oldest#*/}"
        sleep "0.$((RANDOM % 10))"
    else
        churn &>churn.log &
        await prints churn-1 cat churn.log
        sleep "$((RANDOM % 3)).$((RANDOM % 10))"
    fi
}

writes_to() {
    local device
    device=$(readlink -e "$1")
    awk '{ print $5 }' "/sys/block/${device##*/}/stat"
}

has_taken_writes() { [ "$(writes_to "$1")" -gt $(($2 + 40)) ]; }

recorded_snapshots_are_unchanged() {
    local name names
    resume
    await healthy
    check_recorded
    # A snapshot that completed just before the cut must be readable too.
    names=$(snapshot_names)
    for name in $names; do
        [ ! -e "$RECORDED/$name" ] || continue
        [[ $name = churn-* ]] || fail "the deleted snapshot $name is back"
        checksum "$name"
        cluster delete-snapshot "tank@$name"
    done
    replicas_agree
    ! grep -rE --include=log 'panicked|needs a full resync' "$DEV_DIR" || fail "a power cut cost a replica"
}

each_replica_has_survived_the_cuts() { each_replica_serves_the_snapshots_alone; }

deleting_everything_returns_all_space() {
    cluster disconnect-volume tank || true
    cluster delete-volume tank --with-snapshots --yes
    await has_no_replicas
    equal 'free extents' "$(vgs --noheadings -o vg_free_count a | xargs)" "$(vgs --noheadings -o vg_extent_count a | xargs)"
    await thin_percent_is_below 1
}
