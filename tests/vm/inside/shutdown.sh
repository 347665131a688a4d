# shellcheck shell=bash
# The hosts' side of tests/vm/shutdown. Volume NAME is mounted at /mnt/NAME, and the file NAME.device has its path.

# shellcheck disable=SC2034 # common.sh reads it.
AWAIT_TIMEOUT_S=300
NVME_LIMIT=4MiB
# What connect-volume derives from that limit.
NVME_TIMEOUT_MS=1054000

volumes() { basename --suffix=.device ./*.device; }

prepare_host() {
    # systemd-networkd leaves the network up when it stops, whereas ifupdown and NetworkManager take it down.
    cat >/etc/systemd/system/link.service <<'UNIT'
[Unit]
DefaultDependencies=no
Wants=network.target
Before=network.target shutdown.target
Conflicts=shutdown.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStop=ip link set eth0 down

[Install]
WantedBy=multi-user.target
UNIT
    # After a hang, only the console is left.
    mkdir -p /etc/systemd/system/md99-shutdown-.service.d
    printf '%s\n' '[Service]' StandardOutput=journal+console >/etc/systemd/system/md99-shutdown-.service.d/console.conf
    systemctl enable --now link.service
    head -c 256K /dev/urandom >durable
    sync -f /
}

has_three_voters_and_gateways() {
    cluster status --json |
        jq -e '.health == "HEALTHY" and ([.members[] | select(.voter)] | length) == 3 and (.gateways | length) == 3'
}

# create NAME OPTION...: this host's gateway owns the volume. An emulated node needs the longest timeout.
create() { cluster create-volume "$1" --size 16M --stripes 1 --node-timeout 4000 --gateway "$HOSTNAME-gw" "${@:2}"; }

format() {
    connect "$1" >"$1.device"
    mkdir -p "/mnt/$1" contents
    cp durable contents
    mkfs.ext4 -q -F -d contents "$(<"$1.device")"
    sync -f /
}

add_to_fstab() {
    local options=_netdev,nofail,x-systemd.requires=md99-volume@$1.service,x-systemd.device-timeout=infinity
    echo "$(<"$1.device") /mnt/$1 ext4 $options 0 2" >>/etc/fstab
    systemctl daemon-reload
    systemctl start "mnt-$1.mount"
    sync -f /
}

add_plain_volume() {
    create "$HOSTNAME"
    format "$HOSTNAME"
    add_to_fstab "$HOSTNAME"
}

add_volume_of_each_kind() {
    # A worker has no node records at boot, so this unit does not run there, and unmounts nothing.
    systemctl mask --now open-iscsi.service
    create claim
    format claim

    create nvme --gateway server1-gw --protocol nvme --bandwidth-limit $NVME_LIMIT
    # An emulated host would take long over DH-HMAC-CHAP.
    cluster allow-initiator nvme '*'
    format nvme

    systemctl enable --now multipathd
    create multipath --gateway server1-gw
    format multipath
    add_to_fstab multipath
}

await_device() {
    await systemctl --quiet is-active "md99-volume@$1.service"
    await test -b "$(<"$1.device")"
}

# mount_by_hand DEVICE NAME: mounts as the CSI driver does, so that systemd takes it for a local file system.
mount_by_hand() { mountpoint -q "/mnt/$2" || mount --no-mtab "$1" "/mnt/$2"; }

# The map stands for a logical volume on top of the disk.
mount_through_a_map() {
    local device
    device=$(readlink -e "$(<"$1.device")")
    [ -e "/dev/mapper/$1" ] || dmsetup create "$1" --table "0 $(blockdev --getsz "$device") linear $device 0"
    mount_by_hand "/dev/mapper/$1" "$1"
}

# Like a database, it needs time to stop and writes last. Nothing orders it before the release of its volume.
start_service() {
    systemctl --quiet is-active database || systemd-run --quiet --unit=database --working-directory=/mnt/nvme \
        --property='ExecStop=/bin/sleep 8' --property='ExecStop=/bin/cp /root/cached farewell' sleep infinity
}

# Like a container, it has a private copy of the mount, belongs to no unit, and writes once more when it is asked to end.
run_pod() {
    # The table with the option _netdev is shared with the host.
    umount --no-mtab /mnt/{multipath,nvme}
    trap 'cp /root/cached /mnt/claim/farewell' EXIT
    trap exit TERM
    sleep 86400 &
    touch /run/pod-runs
    wait
}

start_pod() {
    [ ! -e /run/pod-runs ] || return 0
    mkdir -p /sys/fs/cgroup/pod
    setsid -f sh -ec 'echo $$ >/sys/fs/cgroup/pod/cgroup.procs; exec unshare --mount bash -c ". inside/shutdown.sh; run_pod"' \
        </dev/null >pod.log 2>&1
    await test -e /run/pod-runs
}

has_all_paths() {
    local sessions=3
    [ ! -s machine.disk ] || sessions=4
    [ "$(cat /sys/class/iscsi_session/*/state | grep -cx LOGGED_IN)" = $sessions ] &&
        [ "$(cat /sys/class/nvme/*/nvme*/queue/io_timeout | xargs)" = "$NVME_TIMEOUT_MS $NVME_TIMEOUT_MS" ]
}

use_volumes() {
    if [ ! -e claim.device ]; then
        await mountpoint -q "/mnt/$HOSTNAME"
        return
    fi
    await mountpoint -q /mnt/multipath
    await_device nvme
    mount_through_a_map nvme
    await_device claim
    mount_by_hand "$(<claim.device)" claim
    await has_all_paths
    start_pod
    start_service
}

# Each shutdown has other data, so that the file of an earlier one does not pass.
prepare_to_leave() {
    head -c 256K /dev/urandom >cached
    tr -d - </proc/sys/kernel/random/boot_id >last-boot
    # systemd now shows its progress on the console.
    kill -s RTMIN+20 1
}

power_off() { systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1 systemctl poweroff; }

# ext4 would write an overwritten file back at once.
write_cached() { rm -f "/mnt/$1/cached" && cp cached "/mnt/$1/cached"; }

cache_writes() {
    local name
    prepare_to_leave
    for name in $(volumes); do write_cached "$name"; done
}

leave_with_quorum() {
    cache_writes
    power_off
}

# Even a cached write may have to read the disk first, and then waits.
leave_without_quorum() {
    local name
    prepare_to_leave
    for name in $(volumes); do
        setsid -f bash -c ". inside/shutdown.sh; write_cached $name" </dev/null >/dev/null 2>&1
    done
    power_off
}

# Leaves the guard's messages in guard.log.
left_without_hanging() {
    local name
    journalctl --boot="$(<last-boot)" -o cat -u 'md99-shutdown-*' | tee guard.log
    journalctl --boot="$(<last-boot)" -o cat _PID=1 >systemd.log
    grep -q '^Stopped md99-shutdown-release\|^Stopped Release of md99' systemd.log || fail "the guard did not run"
    ! grep -Ei 'timed out|ordering cycle' systemd.log || fail "systemd had to give up on a unit"
    ! grep -E 'cannot disconnect|still in use after' guard.log || fail "the guard had to give up"
    for name in $(volumes); do cmp durable "/mnt/$name/durable"; done
}

left_cleanly() {
    local name
    left_without_hanging
    ! grep 'has stalled' guard.log || fail "a volume was disconnected although the cluster was reachable"
    journalctl --boot -o cat >boot.log
    ! grep -E 'recovering journal|EXT4-fs \((sd|dm|nvme).*recovery complete' boot.log || fail "a file system was not clean"
    for name in $(volumes); do cmp cached "/mnt/$name/cached"; done
    [ -e claim.device ] || return 0
    for name in claim nvme; do cmp cached "/mnt/$name/farewell"; done
}

gave_up_its_volumes() {
    left_without_hanging
    grep -q 'has stalled' guard.log || fail "no volume stalled, although the host had no quorum"
}

# Leaves the log of the last boot's daemons in daemons.log.
read_daemons_log() { journalctl --boot="$(<last-boot)" -o cat -u md99-node -u md99-gateway >daemons.log; }

waited_for_no_host() {
    read_daemons_log
    grep -q 'this host has begun to shut down' daemons.log || fail "the daemons got no notice"
    ! grep 'serving other hosts' daemons.log || fail "a daemon waited, although no other host needed it"
}

gave_up_on_no_host() {
    read_daemons_log
    ! grep 'not waiting for other hosts' daemons.log || fail "a daemon gave up"
    ! grep 'not closed in time' daemons.log || fail "the gateway left a session open"
}

waited_for() {
    read_daemons_log
    grep "$1 is logged in" daemons.log || fail "no daemon waited for $1"
}

# ---- The guard

guard_is_reported() { prints shutdown-guard-unarmed cluster status --json >/dev/null; }

guard_is_not_reported() { healthy && ! guard_is_reported; }

guard_is_reported_and_armed_again() {
    local dir=/run/systemd/system/md99-shutdown-release.service.d
    mkdir -p $dir
    printf '%s\n' '[Unit]' 'AssertPathExists=!/run/refuse-guard' >$dir/refuse.conf
    systemctl daemon-reload
    touch /run/refuse-guard
    systemctl stop md99-shutdown-release
    await guard_is_reported
    await prints 'the shutdown guard is not armed' journalctl --boot -o cat -u md99-shares -u 'md99-paths@*'
    rm /run/refuse-guard
    await shutdown_guard_is_armed
    await guard_is_not_reported
}

# ---- The UPS

set_ups_status() {
    printf '%s\n' "ups.status: $1" 'TIMER 1' >/etc/nut/ups.new
    mv /etc/nut/ups.new /etc/nut/ups.seq
}

# No unit of NUT is enabled, so the next boot has none of this.
start_ups() {
    echo MODE=netserver >/etc/nut/nut.conf
    printf '%s\n' '[ups]' 'driver = dummy-ups' 'port = ups.seq' >/etc/nut/ups.conf
    printf '%s\n' 'LISTEN 10.0.0.1' 'MAXAGE 120' >/etc/nut/upsd.conf
    printf '[%s]\npassword = test\nupsmon %s\n' primary primary secondary secondary >/etc/nut/upsd.users
    set_ups_status OL
    systemd-tmpfiles --create nut-common-tmpfiles.conf
    systemd-run --quiet --unit=dummy-ups /usr/lib/nut/dummy-ups -F -a ups
    systemctl start nut-server
    await prints '^OL$' upsc ups@10.0.0.1 ups.status
}

# monitor_ups primary|secondary
monitor_ups() {
    if [ "$1" = secondary ]; then
        echo MODE=netclient >/etc/nut/nut.conf
        systemctl mask --runtime nut-server
    fi
    printf '%s\n' "MONITOR ups@10.0.0.1 1 $1 test $1" 'SHUTDOWNCMD "/usr/bin/systemctl poweroff"' 'POWERDOWNFLAG /etc/killpower' \
        'DEADTIME 120' >/etc/nut/upsmon.conf
    systemctl start nut-monitor
}

ups_has_three_monitors() { [ "$(upsc -c ups@10.0.0.1 | wc -l)" = 3 ]; }

drain_battery() { set_ups_status 'OB LB'; }

# ---- The stand-in for a virtual machine. It has a raw disk, and the name of libvirt's unit, by which md99's units are ordered.

# records LABEL FIRST COUNT: prints blocks of 4 KiB, each with the label and its number.
records() {
    local number
    for ((number = $2; number < $2 + $3; number++)); do printf '%-4095s\n' "$1 $number"; done
}

# run_machine LABEL SECONDS: writes and flushes a record every second, and for that long after SIGTERM. Its last records are
# cached until the final flush. The first error ends it without the message.
run_machine() {
    local count=0 most=4000 cached=64 delay_s=$2 end_s='' device
    device=$(<machine.disk)
    trap 'end_s=$((SECONDS + delay_s))' TERM
    while [ $count -lt $most ] && { [ -z "$end_s" ] || [ $SECONDS -lt "$end_s" ]; }; do
        records "$1" $count 1 | dd of="$device" bs=4096 seek=$count iflag=fullblock oflag=direct conv=fsync status=none
        count=$((count + 1))
        touch /run/machine-writes
        sleep 1
    done
    records "$1" $count $cached | dd of="$device" bs=4096 seek=$count iflag=fullblock conv=fsync status=none
    echo "machine $1 has flushed $((count + cached)) records" >/dev/console
}

# start_machine LABEL SECONDS
start_machine() {
    if [ ! -s machine.disk ]; then
        create "machine-$HOSTNAME" --if-not-exists
        connect "machine-$HOSTNAME" >machine.disk
    fi
    await test -b "$(<machine.disk)"
    cat >/run/systemd/system/libvirt-guests.service <<UNIT
[Service]
WorkingDirectory=/root
ExecStart=/bin/bash -c '. inside/common.sh; . inside/shutdown.sh; run_machine $1 $2'
KillMode=mixed
TimeoutStopSec=300
UNIT
    systemctl daemon-reload
    systemctl start libvirt-guests
    await test -e /run/machine-writes
}

# file_has_records FILE LABEL COUNT
file_has_records() {
    [ "$3" -gt 64 ] || fail "the machine has written only '$3' records"
    records "$2" 0 "$3" | cmp --bytes=$(($3 * 4096)) - "$1"
}

# disk_has_records LABEL COUNT
disk_has_records() {
    await systemctl --quiet is-active "md99-volume@machine-$HOSTNAME.service"
    await test -b "$(<machine.disk)"
    file_has_records "$(<machine.disk)" "$@"
}

# image_has_records VOLUME LABEL COUNT: reads a volume whose only gateway is off.
image_has_records() {
    rm -f image.raw
    cluster export-image "$1" image.raw
    file_has_records image.raw "$2" "$3"
}

is_served_here() {
    cluster show-volume "$1" --json | jq -e --arg own "$HOSTNAME-gw" \
        '.export == $own and .owner_heard and (.report.mirrors | length > 0 and all(.waiting == null))'
}
