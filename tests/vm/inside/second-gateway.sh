# shellcheck shell=bash
# The guest's side of tests/vm/second-gateway.

MOUNT=/mnt/tank

install_package_files() {
    # open-iscsi's scripts cannot parse the LVM reports that become_node_and_client configures.
    mkdir -p /etc/lvm-defaults /etc/systemd/system/open-iscsi.service.d
    printf '%s\n' '[Service]' Environment=LVM_SYSTEM_DIR=/etc/lvm-defaults >/etc/systemd/system/open-iscsi.service.d/lvm.conf
    install_package
    systemctl enable --now multipathd
}

client_token() { cluster create-token --role client --no-vote | grep -om 1 'md99-[^ ]*'; }

become_node_and_client() {
    # Each of these changes the form of LVM's reports or errors.
    printf '%s\n' report/{compact_output=1,'list_item_separator=";"',buffered=0,prefixes=1} \
        log/{report_command_log=1,'prefix="lvm: "'} >/etc/lvm/lvmlocal.conf
    refused 'volume group vg0 does not exist' cluster init --pool lvm:vg0
    vgcreate vg0 "$(disk pool)"
    cluster init --pool lvm:vg0
    client_token | cluster join --token-file - --gateway --no-vote --name first
    await healthy
}

set_portal() {
    equal portal "$(cluster set-portal "$1" --json | jq -c '[.portal, .restarted]')" "[\"$1:3260\",true]"
    await healthy
}

mount_from_fstab() {
    cluster create-volume tank --size 32M --replicas 1 --stripes 1
    connect tank >device
    mkfs.ext4 -q "$(<device)"
    sed -n "s|^/dev/disk/by-id/wwn-[^ ]*\( $MOUNT \)|$(<device)\1|p" docs/initiators.md | grep . >>/etc/fstab
    systemctl daemon-reload
    systemctl start mnt-tank.mount
    write_file $MOUNT/one-gateway 1
}

mounted_device() { readlink -e "$(findmnt -no SOURCE $MOUNT)"; }

daemons_keep_their_released_name() {
    local pid
    pid=$(systemctl show --value -p MainPID md99-node)
    equal program "$(readlink "/proc/$pid/exe")" /usr/bin/md99
    equal 'process name' "$(<"/proc/$pid/comm")" cluster
    # The `cluster upgrade` of 0.5.0 looks for this.
    prints '=/usr/bin/cluster ' systemctl show --value -p ExecStart md99-node
}

watch_reads() {
    awk '$1 == "syscr:" { print $2 }' "/proc/$(systemctl show --value -p MainPID "md99-paths@${MOUNT##*/}")/io"
}

watch_has_read_since() { [ "$(watch_reads)" -gt "$1" ]; }

# The watch polls once a second, and reports nothing while all is well.
await_polls() {
    for _ in {1..8}; do
        await watch_has_read_since "$(watch_reads)"
        sleep 1
    done
}

remounts() { journalctl -b -o cat -u 'md99-paths@*' | grep -c "^mounting $MOUNT again" || true; }

has_remounted_since() { [ "$(remounts)" -gt "$1" ] && [ -z "$(systemctl list-jobs --no-legend '*.mount')" ] && mountpoint -q $MOUNT; }

# mount_returns_after COMMAND...
mount_returns_after() {
    local before
    write_file "$MOUNT/before-loss" 1
    await_polls
    before=$(remounts)
    "$@"
    await has_remounted_since "$before"
    check_file "$MOUNT/before-loss" 1
    write_file "$MOUNT/after-loss" 1
}

mount_returns_after_open_iscsi_restarts() {
    systemctl is-active open-iscsi
    mount_returns_after systemctl restart open-iscsi
}

watch_has_said() { journalctl -b -o cat -u md99-paths@tank | grep -c "$1"; }

stop_of_open_iscsi_stands() {
    local before
    await_polls
    before=$(remounts)
    systemctl stop open-iscsi
    await watch_has_said "$MOUNT has been lost for 60 s"
    refused 'no active sessions' iscsiadm -m session
    systemctl start open-iscsi
    await test -b "$(<device)"
    await_polls
    equal 'mounts by the watch' "$(remounts)" "$before"
    systemctl start mnt-tank.mount
}

new_watch_respects_an_earlier_logout() {
    systemctl stop md99-paths@tank mnt-tank.mount
    iscsiadm -m node --logoutall=all
    systemctl start md99-paths@tank
    await watch_has_said 'stays logged out'
    refused 'no active sessions' iscsiadm -m session
    connect tank
    systemctl start mnt-tank.mount
}

multipath_mount_returns() {
    mount_returns_after_open_iscsi_restarts
    is_mounted_through_multipath
}

unmount_by_hand_stands() {
    local before
    await_polls
    before=$(remounts)
    umount $MOUNT
    await_polls
    iscsiadm -m node --logoutall=all
    await iscsiadm -m session
    await test -b "$(<device)"
    await_polls
    equal 'mounts by the watch' "$(remounts)" "$before"
    systemctl start mnt-tank.mount
}

login_outlasts_a_failing_iscsiadm() {
    systemctl stop md99-volume@tank
    refused 'no active sessions' iscsiadm -m session
    # It hides the real program for eight calls.
    install /dev/stdin /usr/local/sbin/iscsiadm <<'SCRIPT'
#!/bin/sh
echo >>/run/iscsiadm-calls
[ "$(wc -l </run/iscsiadm-calls)" -gt 8 ] && exec /sbin/iscsiadm "$@"
SCRIPT
    systemctl start mnt-tank.mount
    [ "$(wc -l </run/iscsiadm-calls)" -gt 8 ] || fail 'the unit did not run the failing program'
    rm /usr/local/sbin/iscsiadm
    systemctl restart md99-paths@tank
}

nvme_mount_returns_after_a_disconnect() {
    local MOUNT=/mnt/fast device
    cluster create-volume fast --size 16M --replicas 1 --stripes 1 --protocol nvme
    # An emulated host would take long over DH-HMAC-CHAP.
    cluster allow-initiator fast '*'
    device=$(connect fast)
    mkfs.ext4 -q "$device"
    echo "$device $MOUNT ext4 _netdev,nofail,x-systemd.requires=md99-volume@fast.service 0 2" >>/etc/fstab
    systemctl daemon-reload
    systemctl start mnt-fast.mount
    mount_returns_after nvme disconnect -n nqn.2026-11.io.md99:fast
    umount $MOUNT
    cluster disconnect-volume fast
    refused inactive systemctl is-active md99-paths@fast
    equal controllers "$(ls /sys/class/nvme)" ''
    sed -i "\| $MOUNT |d" /etc/fstab
    systemctl daemon-reload
    cluster delete-volume fast --yes
}

add_second_gateway() {
    local path
    path=$(mounted_device)
    await cluster export-volume tank --gateway first --gateway second
    equal connect-volume "$(cluster connect-volume tank --json | jq -c '[.device, .multipath, .multipath_at_next_boot]')" \
        "[\"$(<device)\",false,true]"
    # If dm-multipath claimed the disk at this event, systemd would unmount it.
    udevadm trigger --action=change --settle "$path"
    equal 'claim by dm-multipath' "$(udevadm info --query=property --property=SYSTEMD_READY --value "$path")" ''
    equal 'mounted device' "$(mounted_device)" "$path"
    write_file $MOUNT/two-gateways 1
}

has_two_paths() { [ "$(multipathd show paths format '%t %T' | grep -c 'active *ready')" = 2 ]; }

is_mounted_through_multipath() {
    local map uuid
    await mountpoint -q $MOUNT
    map=$(mounted_device)
    uuid=$(<"/sys/block/${map##*/}/dm/uuid")
    [[ $uuid = mpath-* ]] || fail "$map is no multipath device"
    equal 'target of the link' "$(readlink -e "$(<device)")" "$map"
    # Earlier releases printed this link, which multipath-tools derives from the WWID.
    equal 'target of the earlier link' "$(readlink -e "/dev/disk/by-id/wwn-0x${uuid#mpath-?}")" "$map"
    await has_two_paths
    multipath -ll
    check_file $MOUNT/one-gateway 1
    check_file $MOUNT/two-gateways 1
    await healthy
    equal connect-volume "$(connect tank)" "$(<device)"
    equal 'failed units' "$(systemctl list-units --failed --plain --no-legend)" ''
}

is_mapped() { [[ $(readlink -e "$1") = /dev/dm-* ]]; }

stack_devices_on_a_volume() {
    local device
    cluster create-volume stack --size 16M --replicas 1 --stripes 1 --ha
    device=$(connect stack)
    # A partition table with one partition of 8 MiB at 1 MiB.
    { head -c 446 /dev/zero && printf '\0\0\0\0\x83\0\0\0\0\x08\0\0\0\x40\0\0' && head -c 48 /dev/zero && printf '\x55\xaa'; } |
        dd of="$device" conv=fsync status=none
    kpartx -a -p -part "$(readlink -e "$device")"
    await is_mapped "$device-part1"
    cryptsetup open --type plain --cipher aes-xts-plain64 --key-size 256 --key-file /root/random "$device-part1" secret
}

restart_node() {
    local scan
    systemctl stop md99-node
    # A filter on the iSCSI disks is not enough, so this command hangs until the node is back.
    timeout -s KILL "$AWAIT_TIMEOUT_S" pvs --config 'devices/hints="none" devices/global_filter=["r|io[.]md99:|"]' &
    scan=$!
    sleep 20
    kill -0 $scan || fail "no device waits for the node"
    systemctl start md99-node
    await healthy
    wait $scan
    if prints 'has not finished' journalctl -b -u md99-node; then fail "an LVM command of the node hung"; fi
    write_file $MOUNT/after-restart 1
    dd if=/dev/mapper/secret of=/dev/null bs=4k count=1 iflag=direct
}
