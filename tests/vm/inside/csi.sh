# shellcheck shell=bash
# The guest's side of tests/vm/csi.

KUBELET=/var/lib/kubelet
# Longer than a path's recovery timeout and several attempts to log in.
FENCED_S=20

prepare_worker() {
    mkdir -p $KUBELET
    mount -t tmpfs kubelet $KUBELET
    mkdir $KUBELET/{staging,pods}
}

# Like a node pod, the driver shares only the kubelet's mounts, and lacks the host's initiator tools and settings.
# shellcheck disable=SC2016 # The inner shell expands them.
start_driver() {
    systemd-run --quiet --collect --unit md99-csi unshare --mount --propagation unchanged sh -ec '
        mount --make-slave /
        mount -t tmpfs etc /etc/iscsi
        for program in iscsiadm multipath multipathd; do mount --bind /bin/false /sbin/$$program; done
        exec "$$@"' container \
        cluster csi --endpoint unix:///run/csi.sock --api "http://$1" --token-file /root/token --node worker --enter-host
    await cluster csi-probe --endpoint unix:///run/csi.sock
}

stop_driver() {
    systemctl kill --signal KILL md99-csi
    await bash -c '! systemctl --quiet is-active md99-csi'
}

# is_mounted_from PATH FILE_SYSTEM DEVICE_PREFIX
is_mounted_from() {
    local source type
    read -r source type < <(findmnt -rn -o SOURCE,FSTYPE --mountpoint "$1")
    equal 'the file system' "$type" "$2"
    [[ $(readlink -e "$source") = /dev/$3* ]] || fail "$1 is mounted from $source"
}

has_paths() {
    [ "$(cat /sys/class/{iscsi_session,nvme}/*/state 2>/dev/null | grep -cxE 'LOGGED_IN|live')" = "$1" ]
}

# has_only_paths_to ADDRESS...: all of them are live.
has_only_paths_to() {
    local addresses
    addresses=$(cat /sys/class/iscsi_connection/*/persistent_address /sys/class/nvme/*/address 2>/dev/null |
        sed 's/^traddr=\([^,]*\).*/\1/' | sort) || true
    [ "$addresses" = "$(printf '%s\n' "$@" | sort)" ] && has_paths $#
}

# has_grown PATH MIB
has_grown() { [ "$(df -m --output=size "$1" | tail -n 1)" -ge "$2" ] || fail "$(df -m "$1")"; }

check_files() {
    local file
    for file in "$1"/{first,without-*}; do check_file "$file" 2; done
}

nothing_is_left() {
    local left
    shopt -s nullglob
    left=(/sys/class/{iscsi_session,nvme}/* /sys/block/dm-* /etc/iscsi/nodes/* "$KUBELET"/pods/*)
    equal 'sessions, maps, node records and pods' "${left[*]}" ''
    ! grep "$KUBELET/" /proc/self/mountinfo || fail 'a mount is left'
}

write_block() { echo "$2" | dd of="$1" bs=4096 conv=sync,nocreat,fsync oflag=direct status=none; }

has_block() { equal 'the first block' "$(dd if="$1" bs=4096 count=1 iflag=direct status=none | tr -d '\0')" "$2"; }

# As in a pod, the writer has a device node of its own.
start_late_write() {
    rm -f late-status /dev/pod
    cp -a "$1" /dev/pod
    setsid -f bash -c '. inside/csi.sh; write_block /dev/pod late; echo $? >late-status' >late.log 2>&1
}

late_write_is_not_acknowledged() {
    sleep $FENCED_S
    [ "$(cat late-status 2>/dev/null)" != 0 ] || fail "a fenced worker wrote"
}

late_write_has_failed() {
    await test -s late-status
    cat late.log
    equal "the late write's status" "$(<late-status)" 1
}
