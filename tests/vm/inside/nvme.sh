# shellcheck shell=bash
# The guest's side of tests/vm/nvme.

MOUNT=/mnt/tank
PREFIX=nqn.2026-11.io.md99
NVMET=/sys/kernel/config/nvmet
NVMET_NQN=nqn.2026-01.com.example:nvmet
HOST_NQN=nqn.2026-01.com.example:host
HOST_ID=0a0a0a0a-0000-4000-8000-000000000001
KEY=1111 RIVAL_KEY=2222
# The load reuses this many files.
FILES=2

install_units() {
    ln -sf /usr/local/bin/cluster /usr/bin/cluster
    install -m 644 deploy/systemd/md99-{volume,paths}@.service /lib/systemd/system
    systemctl daemon-reload
    modprobe nvme-tcp
}

make_keys() {
    nvme gen-dhchap-key --hmac=1 --nqn=$HOST_NQN >host.key
    nvme gen-dhchap-key --hmac=0 >controller.key
    nvme gen-dhchap-key --hmac=1 --nqn=$HOST_NQN >wrong.key
}

start_nvmet() {
    local subsystem=$NVMET/subsystems/$NVMET_NQN port=$NVMET/ports/1
    modprobe nvmet-tcp
    truncate -s 32M /run/nvmet.img
    mkdir $subsystem $subsystem/namespaces/1 $port $NVMET/hosts/$HOST_NQN
    losetup --find --show /run/nvmet.img | tr -d '\n' >$subsystem/namespaces/1/device_path
    echo 1 >$subsystem/namespaces/1/enable
    ln -s $NVMET/hosts/$HOST_NQN $subsystem/allowed_hosts
    echo tcp >$port/addr_trtype
    echo ipv4 >$port/addr_adrfam
    echo 10.0.0.1 >$port/addr_traddr
    echo 4420 >$port/addr_trsvcid
    ln -s $subsystem $port/subsystems
}

# require_keys_at_nvmet DH_GROUP
require_keys_at_nvmet() {
    echo "$1" >$NVMET/hosts/$HOST_NQN/dhchap_dhgroup
    cat host.key >$NVMET/hosts/$HOST_NQN/dhchap_key
    cat controller.key >$NVMET/hosts/$HOST_NQN/dhchap_ctrl_key
}

stop_nvmet() {
    local subsystem=$NVMET/subsystems/$NVMET_NQN
    rm $NVMET/ports/1/subsystems/* $subsystem/allowed_hosts/*
    rmdir $NVMET/ports/1 $subsystem/namespaces/1 $subsystem $NVMET/hosts/$HOST_NQN
    losetup --detach-all
    rm /run/nvmet.img
}

# Prints nothing if the file has gone. An emulated guest takes long to start a program, so this runs none.
attribute() {
    local value=''
    read -r value 2>/dev/null <"$1" || true
    echo "$value"
}

# controllers VOLUME: the directories of the volume's controllers in sysfs.
controllers() {
    local controller
    for controller in /sys/class/nvme/*; do
        [ "$(attribute "$controller/subsysnqn")" != "$PREFIX:$1" ] || echo "$controller"
    done
}

has_no_controller() { [ -z "$(controllers "$1")" ]; }

# The ANA states of tank's connected paths.
path_states() {
    local controller
    for controller in $(controllers tank); do
        [ "$(attribute "$controller/state")" != live ] || attribute "$controller"/nvme*/ana_state
    done
}

has_paths() {
    local states=('' optimized 'inaccessible.optimized|optimized.inaccessible')
    [[ $(path_states) =~ ^(${states[$1]})$ ]]
}

link_of() { echo "/dev/disk/by-id/nvme-uuid.$(cluster show-volume "$1" --json | jq -r .id)"; }

# attach VOLUME ADDRESS [OPTION...]: connects with nvme-cli, as the host $HOST_NQN.
attach() { nvme connect -t tcp -s 4420 -n "$PREFIX:$1" -a "$2" -q $HOST_NQN -I $HOST_ID "${@:3}"; }

detach() {
    nvme disconnect -n "$PREFIX:$1"
    await has_no_controller "$1"
}

sessions() { cluster list-sessions "$1" --json | jq -c "[.sessions[] | $2]"; }

# round_trip DEVICE: writes and verifies blocks of every size, inside the capsule and after an R2T.
round_trip() {
    fio --name=round-trip --filename="$1" --size=4M --rw=randwrite --bsrange=512-1M --ioengine=libaio --iodepth=8 --direct=1 \
        --verify=crc32c --verify_fatal=1 --verify_state_save=0 --thread --randseed=$RANDOM --output=/dev/null
}

reads_zeroes() { dd if="$1" bs=1M skip="$2" count=1 iflag=direct status=none | cmp - <(head -c 1M /dev/zero); }

no_kernel_message() { ! dmesg | grep -E "$1" || fail 'the kernel logged an error'; }

connect_all() {
    local device
    device=$(link_of tank)
    equal 'discovered subsystems' \
        "$(nvme discover -t tcp -a "$1" -o json | jq -c "[.records[] | select(.subnqn == \"$PREFIX:tank\") | .traddr] | sort")" \
        '["10.0.0.101","10.0.0.102"]'
    nvme connect-all -t tcp -a "$1"
    await has_paths 2
    await test -b "$device"
    nvme list
    nvme list-subsys
    nvme smart-log "$device"
    equal 'size' "$(blockdev --getsize64 "$device")" $((256 << 20))
    equal 'protocols of the sessions' "$(sessions tank .protocol)" '["nvme","nvme"]'
    round_trip "$device"
    refused 'connected|in use|logged in' cluster export-volume tank --protocol iscsi
    detach tank
}

use_digests() {
    local device queue
    device=$(link_of tank)
    attach tank "$1" --hdr-digest --data-digest
    await test -b "$device"
    round_trip "$device"
    queue=/sys/block/$(basename "$(readlink -e "$device")")/queue
    equal 'write cache and FUA' "$(cat "$queue"/{write_cache,fua} | xargs)" 'write back 1'
    [ "$(<"$queue/write_zeroes_max_bytes")" -gt 0 ] || fail 'the kernel does not use Write Zeroes'
    contents digests 3 | dd of="$device" bs=1M count=3 iflag=fullblock oflag=direct,dsync status=none
    blkdiscard --force --length 1M "$device"
    blkdiscard --force --zeroout --offset 1M --length 1M "$device"
    nvme flush "$device"
    reads_zeroes "$device" 0
    reads_zeroes "$device" 1
    ! reads_zeroes "$device" 2 || fail 'the block after the zeroed range lost its data'
    nvme reset "/dev/$(basename "$(controllers tank)")"
    round_trip "$device"
    no_kernel_message 'digest (error|flag)|I/O error'
    detach tank
}

authenticate() {
    local device host
    host=--dhchap-secret=$(<host.key)
    cluster create-volume guarded --size 16MiB --stripes 1 --protocol nvme --gateway gateway-1
    device=$(link_of guarded)
    cluster allow-initiator guarded nqn.2026-01.com.example:other
    refused . attach guarded "$1"
    ! nvme discover -t tcp -a "$1" -q $HOST_NQN -I $HOST_ID | grep :guarded || fail 'discovery lists a forbidden volume'

    cluster allow-initiator guarded $HOST_NQN --dhchap-secret-file host.key --dhchap-ctrl-secret-file controller.key
    prints :guarded nvme discover -t tcp -a "$1" -q $HOST_NQN -I $HOST_ID
    refused . attach guarded "$1"
    refused . attach guarded "$1" --dhchap-secret="$(<wrong.key)"
    refused . attach guarded "$1" "$host" --dhchap-ctrl-secret="$(<wrong.key)"
    has_no_controller guarded
    attach guarded "$1" "$host"
    equal 'whether authentication is mutual' "$(sessions guarded .mutual_chap)" '[false]'
    detach guarded
    attach guarded "$1" "$host" --dhchap-ctrl-secret="$(<controller.key)"
    prints 'mutual DH-HMAC-CHAP' cluster list-sessions guarded
    await test -b "$device"
    round_trip "$device"
    cluster revoke-initiator guarded $HOST_NQN
    equal 'sessions after the revocation' "$(sessions guarded .)" '[]'
    await has_no_controller guarded

    cluster allow-initiator guarded "$(</etc/nvme/hostnqn)" --dhchap-secret-file host.key
    refused 'requires the DH-HMAC-CHAP key' cluster connect-volume guarded
    refused 'DH-HMAC-CHAP failed' cluster connect-volume guarded --dhchap-secret-file wrong.key
    equal 'device' "$(cluster connect-volume guarded --dhchap-secret-file host.key)" "$device"
    equal 'device, with the recorded key' "$(connect guarded)" "$device"
    round_trip "$device"
    cluster disconnect-volume guarded
    has_no_controller guarded
    prints 'was not connected' cluster disconnect-volume $PREFIX:guarded
    cluster delete-volume guarded --yes
}

connect_restricted() {
    cluster allow-initiator tank nqn.2026-01.com.example:rival
    connect tank >device
    basename "$(readlink -e "$(<device)")" >kernel-name
    equal 'device' "$(<device)" "$(link_of tank)"
    equal 'device after a second connect-volume' "$(connect tank)" "$(<device)"
    await has_paths 2
    equal 'whether authentication is mutual' "$(sessions tank .mutual_chap)" '[true,true]'
    equal "the record's mode" "$(stat -c %a /etc/nvme/md99/$PREFIX:tank.toml)" 600
    dmesg --clear
}

# Writes 4 KiB every 20 ms.
start_stall_probe() {
    local writes
    writes=$(completed_writes)
    fio --name=stall --filename="$(<device)" --size=1M --rw=write --bs=4k --direct=1 --thinktime=20ms --thread --time_based \
        --runtime="$AWAIT_TIMEOUT_S" --output-format=json --output=stall.json </dev/null >stall.log 2>&1 &
    echo $! >stall.pid
    await has_completed_writes $((writes + 20))
}

completed_writes() {
    local writes
    read -r _ _ _ _ writes _ <"/sys/block/$(<kernel-name)/stat"
    echo "$writes"
}

has_completed_writes() { [ "$(completed_writes)" -ge "$1" ]; }

longest_stall_ms() {
    await has_completed_writes $(($(completed_writes) + 20))
    kill -TERM "$(<stall.pid)"
    timeout 60 tail --pid="$(<stall.pid)" -f /dev/null
    sed -n '/^{/,$p' stall.json | jq -e '.jobs[0] | select(.error == 0) | .write.lat_ns.max / 1e6 | round'
}

# job ROUND: prints fio's job for a round. Each block holds its offset, and a byte that names the round, so that a misplaced or
# an old block shows.
job() { printf '[round-%s]\nstonewall\nfilename=%s\nrandseed=%s\nverify_pattern=0x%02x\n' "$1" $MOUNT/fio-$(($1 % FILES)) "$1" $(($1 % 255 + 1)); }

check_job() { job "$1" && echo verify_only; }

# Runs the jobs on standard input.
run_jobs() {
    printf '%s\n' '[global]' thread size=16M rw=randwrite bssplit=4k/60:64k/35:512k/5 ioengine=libaio iodepth=16 direct=1 fsync=32 \
        end_fsync=1 verify_interval=4k verify_fatal=1 verify_state_save=0 "$(</dev/stdin)" >load.fio
    # Linux may send SIGPIPE when a gateway crashes.
    [ -e no-more-crashes ] || trap '' PIPE
    fio --output=fio.log load.fio
}

has_finished_rounds() { load_has_written 0 && [ "$(wc -l <written)" -ge "$1" ]; }

stop_ignoring_sigpipe() {
    touch no-more-crashes
    await has_finished_rounds $(($(wc -l <written) + 1))
}

# Until `stop` exists, verifies each file and overwrites it. The other files exercise the page cache and the journal.
load() {
    local round
    for ((round = 1; round < 100000; round++)); do
        [ ! -e stop ] || return 0
        rm -f $MOUNT/file-$((round - FILES))
        write_file $MOUNT/file-$round 1 &
        { [ $round -le $FILES ] || check_job $((round - FILES)); job $round; } | run_jobs
        wait $!
        echo $round >>written
    done
}

load_has_written() {
    [ ! -e load-ended ] || fail "the load ended: $(cat load.log fio.log)"
    has_completed_writes "$1"
}

# The count includes writes that failed on one path, so it must grow by much more than the load's queue depth.
await_progress() { await load_has_written $(($(completed_writes) + 100)); }

start_load() {
    mkfs.ext4 -qF "$(<device)"
    mount --mkdir -o errors=remount-ro "$(<device)" $MOUNT
    : >written
    rm -f stop load-ended
    setsid -f bash -c 'echo $$ >load.pid; (. inside/common.sh; . inside/nvme.sh; load); touch load-ended' >load.log 2>&1
    await_progress
    refused "mounted on $MOUNT" cluster disconnect-volume tank
}

# connect_again ADDRESS ADDRESS: the paths lead to these gateways afterwards, and to no other.
connect_again() {
    # Beside the load, an emulated CPU takes longer to authenticate than connect-volume waits.
    kill -STOP -- "-$(<load.pid)"
    equal 'device' "$(connect tank)" "$(<device)"
    kill -CONT -- "-$(<load.pid)"
    await has_paths 2
    equal 'portals' "$(sed 's/^traddr=//; s/,.*//' /sys/class/nvme/*/address | sort)" "$(printf '%s\n' "$@" | sort)"
}

has_size() { [ "$(blockdev --getsize64 "$(<device)")" = "$1" ]; }

grow() {
    cluster resize-volume tank --size 384MiB
    await has_size $((384 << 20))
    resize2fs "$(<device)"
    [ "$(df --output=size -BM $MOUNT | tr -dc 0-9)" -gt 300 ] || fail 'the file system did not grow'
    cluster create-snapshot tank --freeze
    await_progress
}

check_files() {
    local round
    for round in $(tail -n $FILES written); do check_job "$round"; done | run_jobs
    for round in $(tail -n $FILES written); do check_file "$MOUNT/file-$round" 1; done
}

stop_and_verify() {
    await_progress
    touch stop
    await test -e load-ended
    equal "the load's errors" "$(cat load.log)" ''
    # Errors of single paths, named nvmeXcYnZ, are expected. None may reach the disk.
    no_kernel_message 'error,? (on )?dev nvme[0-9]+n|EXT4-fs (error|warning)'
    umount $MOUNT
    e2fsck -fn "$(<device)"
    mount "$(<device)" $MOUNT
    check_files
    echo "$(wc -l <written) rounds were written"
}

# The disk stays mounted by hand, so the unit has to unmount it at shutdown.
add_to_fstab() {
    sed -n "s|^/dev/disk/by-id/nvme-uuid[^ ]*\( $MOUNT \)|$(<device)\1|p" docs/nvme.md | grep . >>/etc/fstab
    contents before-reboot 1 >$MOUNT/before-reboot
}

is_mounted_after_boot() {
    await mountpoint -q $MOUNT
    await has_paths 2
    no_kernel_message 'nvme.*recovery complete'
    check_files
    check_file $MOUNT/before-reboot 1
    umount $MOUNT
    sed -i "\| $MOUNT |d" /etc/fstab
    systemctl daemon-reload
}

# controller_of HOST_NQN: the device of that host's controller at the owner. Commands to it bypass multipath.
controller_of() {
    local controller
    for controller in $(controllers tank); do
        if [ "$(cat "$controller"/{hostnqn,state,nvme*/ana_state} | xargs)" = "$1 live optimized" ]; then
            echo "/dev/${controller##*/}"
            return
        fi
    done
    return 1
}

own_controller() { controller_of "$(</etc/nvme/hostnqn)"; }

# ext4 does not use the first sector.
write_through() { nvme write "$1" -n 1 --start-block=0 --block-count=0 --data-size=512 --data=/dev/zero; }

# The reservation's type, and each key with whether it is the holder's.
reservations() {
    nvme resv-report "$1" -n 1 --eds -o json | jq -c '[.rtype, ([.regctlext[]? | [.rkey, .rcsts]] | sort)]'
}

reserve() {
    nvme resv-register "$(<device)" --nrkey=$KEY --rrega=0 --cptpl=3
    # Write Exclusive, Registrants Only.
    nvme resv-acquire "$(<device)" --crkey=$KEY --rtype=3 --racqa=0
    check_reserved
}

check_reserved() {
    equal 'reservations' "$(reservations "$(own_controller)")" "[3,[[$KEY,1]]]"
    write_through "$(own_controller)"
}

clear_reservations() { nvme resv-release "$(<device)" --crkey=$KEY --rrela=1; }

preempted_writes_are_refused() {
    local own rival nqn=nqn.2026-01.com.example:rival
    own=$(own_controller)
    # nvme-cli 2.3 refuses a second host at a portal as "already connected".
    echo "transport=tcp,$(cut -d, -f1,2 "/sys/class/nvme/${own##*/}/address"),nqn=$PREFIX:tank,hostnqn=$nqn,hostid=${HOST_ID%1}2" \
        >/dev/nvme-fabrics
    rival=$(await controller_of $nqn)
    refused 'reservation conflict' write_through "$rival"
    nvme resv-register "$rival" -n 1 --nrkey=$RIVAL_KEY --rrega=0
    write_through "$rival"
    equal 'reservations' "$(reservations "$rival")" "[3,[[$KEY,1],[$RIVAL_KEY,0]]]"
    # Preempt and Abort.
    nvme resv-acquire "$rival" -n 1 --crkey=$RIVAL_KEY --prkey=$KEY --rtype=3 --racqa=2
    refused 'reservation conflict' write_through "$own"
    write_through "$rival"
    prints "holder $nqn" cluster show-volume tank
    nvme resv-release "$rival" -n 1 --crkey=$RIVAL_KEY --rtype=3 --rrela=0
    write_through "$own"
    # Clear.
    nvme resv-release "$rival" -n 1 --crkey=$RIVAL_KEY --rrela=1
    equal 'reservations' "$(reservations "$own")" '[0,[]]'
    nvme disconnect -d "${rival##*/}"
}

change_protocol() {
    local device
    cluster disconnect-volume tank
    has_no_controller tank
    equal 'records' "$(ls /etc/nvme/md99)" ''
    await cluster export-volume tank --protocol iscsi --no-ha
    device=$(connect tank)
    mount "$device" $MOUNT
    check_files
    umount $MOUNT
    await cluster disconnect-volume tank
}
