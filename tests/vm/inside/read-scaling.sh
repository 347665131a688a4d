# shellcheck shell=bash
# The measurements of tests/vm/read-scaling. Each writes results/TARGET.WORKLOAD in KiB/s.

# Every target is written over this length first, so that no read is answered without a disk.
SPAN_MIB=120
RAMP_S=6
# fio counts the time in which the longest queue drains. That takes seconds at these rates, so the runs are long.
RUN_S=120
# Requests in flight, over all disks. A sequential request is 1 MiB, which is one chunk of md99, so each disk needs a
# second one in its queue. A much longer queue would reach the request timeout of 8 s.
SEQUENTIAL_DEPTH=30
RANDOM_DEPTH=120

all_disks() { for number in {1..15}; do disk "disk$number"; done; }

wipe_disks() {
    local disks
    mapfile -t disks < <(all_disks)
    wipefs -aq "${disks[@]}"
}

# read_rate RW BLOCK_SIZE DEPTH DEVICE...: prints KiB/s. The depth and the span are shared among the devices.
read_rate() {
    local devices=("${@:4}") jobs=() device
    for device in "${devices[@]}"; do jobs+=(--name=read "--filename=$device"); done
    fio --output-format=json --group_reporting --thread --direct=1 --ioengine=libaio --rw="$1" --bs="$2" \
        --iodepth=$(($3 / ${#devices[@]})) --size=$((SPAN_MIB / ${#devices[@]}))M --norandommap \
        --time_based --ramp_time=$RAMP_S --runtime=$RUN_S "${jobs[@]}" >fio.json
    jq '.jobs[0].read.bw' fio.json
}

measure() {
    mkdir -p results
    read_rate read 1M $SEQUENTIAL_DEPTH "${@:2}" >"results/$1.sequential"
    read_rate randread 4k $RANDOM_DEPTH "${@:2}" >"results/$1.random"
}

fill() {
    fio --name=fill --filename="$1" --direct=1 --ioengine=libaio --rw=write --bs=1M --iodepth=2 --size=${SPAN_MIB}M \
        --end_fsync=1
}

measure_disks() {
    local disks
    mapfile -t disks < <(all_disks)
    measure disks "${disks[@]}"
}

measure_mdadm() {
    local number
    for number in {1..5}; do
        mdadm --create "/dev/md$number" --run --assume-clean --level=10 --layout=o3 --chunk=256 --raid-devices=3 \
            "$(disk "disk$number")" "$(disk "disk$((number + 5))")" "$(disk "disk$((number + 10))")"
    done
    mdadm --create /dev/md99 --run --level=0 --chunk=256 --raid-devices=5 /dev/md{1..5}
    fill /dev/md99
    udevadm settle
    measure mdadm /dev/md99
    mdadm --stop /dev/md99 /dev/md{1..5}
    wipe_disks
}

create_md99() {
    local disks node
    mapfile -t disks < <(all_disks)
    for node in 0 1 2; do vgcreate "vg$node" "${disks[@]:node*5:5}"; done
    dev_up --lvm vg0,vg1,vg2
    cluster create-volume tank --size ${SPAN_MIB}MiB
    fill "$(connect tank)"
    touch filled
}

measure_md99() {
    if [ -e filled ]; then dev_up; else create_md99; fi
    await healthy
    measure md99 "$(connect tank)"
}

print_table() {
    local target
    printf '%-8s %18s %8s %14s %8s\n' target 'sequential MiB/s' ratio 'random IOPS' ratio
    for target in disks mdadm md99; do
        cat results/{"$target",disks}.{sequential,random} | paste -s |
            awk -v name=$target '{ printf "%-8s %18.2f %8.2f %14.0f %8.2f\n", name, $1 / 1024, $1 / $3, $2 / 4, $2 / $4 }'
    done
}

check_ratios() {
    local workload
    for workload in sequential random; do
        (($(<"results/md99.$workload") * 10 >= $(<"results/disks.$workload") * 9)) ||
            fail "$workload reads reach less than 0.9 of the disks' sum"
    done
}
