# shellcheck shell=bash
# The guest's side of tests/vm/multipath.

MOUNT=/mnt
IQN=iqn.2026-11.io.md99:tank
KEY=0x1111 RIVAL_KEY=0x2222

# The disks of the sessions that use this open-iscsi interface.
paths() {
    local session
    for session in /sys/class/iscsi_session/*; do
        [ "$(<"$session/ifacename")" != "${1-default}" ] || printf '/dev/%s\n' "$(ls "$session"/device/target*/*/block)"
    done
}

active_paths() { multipathd show paths format '%d %t %T' | awk '$2 == "active" && $3 == "ready" { print "/dev/" $1 }'; }

has_paths() { [ "$(active_paths | wc -l)" = "$1" ]; }

# prefers_owner DEVICE: a path group becomes active only with its first I/O.
prefers_owner() {
    dd if="$1" of=/dev/null bs=4k count=1 iflag=direct status=none
    [[ $(multipath -ll) = *'prio=50 status=active'* ]]
}

# Writes files durably, and reads each one back from the disk, until `stop` exists. It reuses 16 names.
load() {
    local number
    for ((number = 0; number < 100000; number++)); do
        [ ! -e stop ] || return 0
        rm -f $MOUNT/file-$((number - 16))
        write_file $MOUNT/file-$number 1
        dd if=$MOUNT/file-$number bs=1M iflag=direct status=none | cmp - <(contents file-$number 1)
        echo file-$number >>written
        [ -z "${LOAD_PAUSE_S-}" ] || sleep "$LOAD_PAUSE_S"
    done
}

has_written() {
    [ ! -e load-ended ] || fail "the load ended: $(cat load.log)"
    [ "$(wc -l <written)" -ge "$1" ]
}

await_progress() { await has_written $(($(wc -l <written) + 3)); }

connect_and_load() {
    local device
    systemctl stop multipathd.socket multipathd
    refused 'multipathd, which is not running' cluster connect-volume tank
    systemctl start multipathd
    device=$(connect tank)
    equal 'the device after a second connect-volume' "$(connect tank)" "$device"
    [[ $(readlink -e "$device") = /dev/dm-* ]] || fail "$device is no multipath device"
    [[ $device = /dev/disk/by-id/wwn-0x3* ]] || fail "$device is not the path that one gateway gives"
    await has_paths 2
    multipath -ll
    prints "queue_if_no_path.*1 alua" multipath -ll
    # If the partner's path came first, multipathd switches to the owner's at its next check.
    await prefers_owner "$device"
    prints 'prio=10 status=enabled' multipath -ll
    mkfs.ext4 -q "$device"
    mount -o errors=remount-ro "$device" $MOUNT
    : >written
    setsid -f bash -c '(. inside/common.sh; . inside/multipath.sh; load); touch load-ended' >load.log 2>&1
    await_progress
    refused 'mounted on /mnt' cluster disconnect-volume tank
}

stop_and_verify() {
    local name device
    await_progress
    touch stop
    await test -e load-ended
    equal "the load's errors" "$(cat load.log)" ''
    # Errors of single paths are expected. None may reach the map.
    ! dmesg | grep -E 'error, dev dm-|EXT4-fs (error|warning)|Buffer I/O error on dev dm-' || fail "an I/O error"
    device=$(connect tank)
    umount $MOUNT
    e2fsck -fn "$device"
    mount "$device" $MOUNT
    for name in $(tail -n 16 written); do check_file "$MOUNT/$name" 1; done
    umount $MOUNT
    echo "$(wc -l <written) files were written"
}

# A command after a failover or a change of the reservation may first get unit attentions. This is TEST UNIT READY,
# which the sg_turs of Debian 13 fails to send.
settle() { await sg_raw "$1" 00 00 00 00 00 00; }

# The same write as the file system would send, past dm-multipath. Exit status 24 is a reservation conflict.
write_status() {
    local status=0
    settle "$1" >/dev/null
    sg_raw --send=512 --infile=/dev/zero "$1" 2a 00 00 07 ff ff 00 00 01 00 >&2 || status=$?
    echo $status
}

reserve() {
    local path
    for path in $(paths); do
        settle "$path"
        sg_persist --out --register --param-sark=$KEY --param-aptpl "$path"
    done
    # Write Exclusive, Registrants Only.
    sg_persist --out --reserve --param-rk=$KEY --prout-type=5 "$path"
}

check_reserved() {
    local path
    path=$(active_paths)
    settle "$path"
    prints "Key=$KEY" sg_persist --in --read-reservation "$path"
    prints '2 registered reservation keys' sg_persist --in --read-keys "$path"
    equal 'status of a registered write' "$(write_status "$path")" 0
}

has_rival() { [[ $(paths rival 2>/dev/null) = /dev/sd* ]]; }

preempted_writes_are_refused_on_both_paths() {
    local path portal rival
    for path in $(paths); do equal "status of a write to $path" "$(write_status "$path")" 0; done
    portal=$(iscsiadm -m node | sed -n '1s/ .*//p')
    iscsiadm -m iface -I rival -o new
    iscsiadm -m iface -I rival -o update -n iface.initiatorname -v iqn.2026-01.com.example:rival
    iscsiadm -m node -T $IQN -p "$portal" -I rival -o new
    iscsiadm -m node -T $IQN -p "$portal" -I rival --login
    await has_rival
    rival=$(paths rival)
    equal 'status of an unregistered write' "$(write_status "$rival")" 24
    sg_persist --out --register --param-sark=$RIVAL_KEY "$rival"
    sg_persist --out --preempt-abort --param-rk=$RIVAL_KEY --param-sark=$KEY --prout-type=5 "$rival"
    for path in $(paths); do equal "status of a preempted write to $path" "$(write_status "$path")" 24; done
    equal "status of the new holder's write" "$(write_status "$rival")" 0
    sg_persist --out --clear --param-rk=$RIVAL_KEY "$rival"
    iscsiadm -m node -T $IQN -I rival --logout
    iscsiadm -m node -T $IQN -I rival -o delete
}

disconnect() {
    # This is what the units do at shutdown and at boot.
    await cluster volume-session logout tank
    equal 'maps after the logout' "$(multipath -l)" ''
    cluster volume-session login tank
    cluster volume-session complete tank
    await has_paths 2
    await cluster disconnect-volume tank
    equal 'maps' "$(multipath -l)" ''
    equal 'sessions' "$(ls /sys/class/iscsi_session)" ''
}
