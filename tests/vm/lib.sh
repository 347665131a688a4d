# shellcheck shell=bash
# The host's side of the tests that boot tests/vm/image: options, a private network, guests and stages.
#
# A test calls `begin "$@"`, adds and starts guests, runs stages and calls `finish`. It runs in its own network and PID
# namespaces, so the guests have no route out and end with the test. The scripts in inside/ run in the guests.

here=$(dirname "$(readlink -f "${BASH_SOURCE[0]}")")
repo=$(readlink -f "$here/../..")
test_name=${0##*/}
# The limits are generous because the guests are emulated and the host may be busy.
BOOT_TIMEOUT_S=900
SHUTDOWN_TIMEOUT_S=300
COMMAND_TIMEOUT_S=3600
HOLD_TIMEOUT_S=3600
SUBNET=10.0.0
# The guests run Debian 13. An empty value selects this machine's release.
export MD99_VM_RELEASE=${MD99_VM_RELEASE-trixie}
[ -z "$MD99_VM_RELEASE" ] || export MD99_VM_KERNEL=6.12

dir='' binary='' package='' release_files='' hold='' only='' has_run_only='' LONG='' temporary='' passed=0

die() {
    echo "$test_name: $*" >&2
    exit 1
}

usage() {
    sed -n '2,/^set /s/^# \?//p' "$0"
    cat <<EOF

Options:
  --binary FILE  Test this binary. By default the release binary is built.
  --dir DIR      Keep disks and logs in DIR. A second run in DIR skips the stages that passed.
  --only STAGE   Of the stages that are independent, run only this one, even if it has passed in DIR.
  --hold         After a failure, keep the guests running and ask whether to retry the stage.

Needs root, qemu-system-x86_64, qemu-img, ssh, and what tests/vm/image needs.
EOF
}

# A test that installs the package of deploy/release calls this before `begin`, which then builds no program.
find_release_package() {
    release_files=$(readlink -m "${MD99_RELEASE_FILES:-${CARGO_TARGET_DIR:-$repo/target}/release-files}")
    package=$(find "$release_files/apt" -name 'md99_*_amd64.deb' 2>/dev/null | sort -V | tail -n 1) || true
    [ -n "$package" ] || die "$release_files/apt has no package for amd64; run deploy/release, or set MD99_RELEASE_FILES"
}

begin() {
    local arguments=("$@")
    while [ $# -gt 0 ]; do
        case $1 in
            --binary) binary=$(readlink -e "${2-}") || die "--binary needs an existing file"; shift ;;
            --dir) dir=$(readlink -m "${2:?--dir needs a directory}"); shift ;;
            --only) only=${2:?--only needs a stage}; shift ;;
            --hold) hold=1 ;;
            --long) export LONG=1 ;;
            -h | --help) usage; exit ;;
            *) die "unknown argument $1; see --help" ;;
        esac
        shift
    done
    [ "$(id -u)" = 0 ] || die "this test needs root"
    image=$("$here/image")
    if [ $$ != 1 ]; then
        if [ -z "$binary$package" ]; then
            (cd "$repo" && cargo build --quiet --release)
            arguments+=(--binary "${CARGO_TARGET_DIR:-$repo/target}/release/cluster")
        fi
        exec unshare --net --pid --fork --kill-child --mount-proc "$0" "${arguments[@]}"
    fi
    # PID 1 ignores signals that it does not handle.
    trap 'exit 130' INT TERM
    # faketime names its shared memory after a process id, and a killed guest leaves it behind. The ids repeat in every run.
    [ -z "${CLOCK_RATE-}" ] || mount -t tmpfs tmpfs /dev/shm
    [ -n "$dir" ] || { dir=$(mktemp -d -t "md99-$test_name.XXXXXX") && temporary=1; }
    mkdir -p "$dir"
    touch "$dir/passed"
    ip link add br0 type bridge
    ip address add "$SUBNET.254/24" dev br0
    ip link set br0 up
    cat >"$dir/ssh_config" <<EOF
User root
IdentityFile $image/ssh-key
BatchMode yes
StrictHostKeyChecking no
UserKnownHostsFile /dev/null
LogLevel ERROR
ConnectTimeout 60
ControlMaster auto
ControlPath $dir/%n.ssh
ControlPersist yes
EOF
}

declare -A guest_number guest_memory guest_cpus guest_disks

# add_guest NAME NUMBER MEMORY_MIB CPUS: the guest's address is $SUBNET.NUMBER.
add_guest() {
    guest_number[$1]=$2 guest_memory[$1]=$3 guest_cpus[$1]=$4 guest_disks[$1]=''
    [ -e "$dir/$1.qcow2" ] || qemu-img create -q -f qcow2 -F raw -b "$image/root.img" "$dir/$1.qcow2"
    ip tuntap add "tap$2" mode tap
    ip link set "tap$2" master br0 up
    printf 'Host %s\n  HostName %s\n' "$1" "$SUBNET.$2" >>"$dir/ssh_config"
}

# add_disk GUEST SERIAL SIZE [DRIVE_OPTIONS]: the guest sees /dev/disk/by-id/virtio-SERIAL. The disk ignores discards.
# The serial numbers `sata` and `nvme` give a disk of that kind instead, which needs `install_smartctl`.
# NVME_CRITICAL_WARNING sets the latter's SMART warnings.
add_disk() {
    truncate -s "$3" "$dir/$1-$2.img"
    guest_disks[$1]+=" $2${4:+,$4}"
}

# lay_out_package DIR: the package's files, with its scripts in root/.
lay_out_package() {
    local files=$1
    rm -rf "$files"
    mkdir -p "$files/usr/bin"
    strip -o "$files/usr/bin/md99" "$binary"
    chmod 755 "$files/usr/bin/md99"
    ln -s md99 "$files/usr/bin/cluster"
    install -D -m 644 -t "$files/usr/lib/systemd/system" "$repo"/deploy/systemd/*.service
    sed -i -f "$repo/deploy/packaged-units.sed" "$files"/usr/lib/systemd/system/*
    install -D -m 644 -t "$files/usr/lib/udev/rules.d" "$repo"/deploy/udev/*.rules
    install -D -m 644 "$repo/deploy/systemd/md99.sysusers" "$files/usr/lib/sysusers.d/md99.conf"
    install -D -t "$files/usr/share/md99" "$repo"/deploy/{before-removal,systemd/shutdown-guard}
    install -D -t "$files/root" "$repo"/deploy/debian/{pre,post}{inst,rm}
}

# add_package GUEST...: gives each guest a disk with the files of the package, for `install_package` in inside/common.sh.
# Reading a disk takes an emulated guest less time than ssh and dpkg would.
add_package() {
    local files=$dir/package-files name
    lay_out_package "$files"
    for name; do
        tar -c -f "$dir/$name-package.img" -C "$files" usr root
        add_disk "$name" package %1M
    done
}

# How far slowed clocks are behind the host's. A guest that starts later must agree with those that are running.
clock_lag_s() { awk "BEGIN { print int($SECONDS * (1 - ${CLOCK_RATE:-1})) }"; }
guests_time() { echo $(($(date +%s) - $(clock_lag_s))); }

power_on() {
    local name=$1 number=${guest_number[$1]} disk serial disks=()
    for disk in ${guest_disks[$name]}; do
        serial=${disk%%,*}
        disks+=(-drive "file=$dir/$name-$serial.img,format=raw,if=none,cache=unsafe,id=$disk")
        case $serial in
            sata) disks+=(-device "ide-hd,drive=$serial,serial=$serial,bus=ide.0") ;;
            nvme) disks+=(-device "nvme,drive=$serial,serial=$serial,smart_critical_warning=${NVME_CRITICAL_WARNING:-0}") ;;
            *) disks+=(-device "virtio-blk-pci,drive=$serial,serial=$serial,num-queues=1") ;;
        esac
    done
    # A test sets CLOCK_RATE to slow its guests' clocks down. `faketime` would fork, so qemu gets only its library.
    local clock=()
    [ -z "${CLOCK_RATE-}" ] ||
        clock=("LD_PRELOAD=$(faketime -m -f +0 printenv LD_PRELOAD)" "FAKETIME=-$(clock_lag_s) x$CLOCK_RATE")
    # With randomised addresses (no norandmaps), qemu translates every program again each time that it runs.
    # qemu 7.2 can corrupt EFLAGS in cmpxchg16b (cx16), which crashes the guest in its slab allocator.
    env "${clock[@]}" qemu-system-x86_64 -accel tcg,tb-size=512 -cpu Nehalem,+rdrand,+pclmulqdq,+aes,-cx16 \
        -smp "${guest_cpus[$name]}" -m "${guest_memory[$name]}" \
        -machine q35,graphics=off,vmport=off,hpet=on -nodefaults -no-user-config -display none \
        -kernel "$image/vmlinux" -initrd "$image/initrd.img" \
        -append "console=ttyS0 quiet systemd.show_status=error oops=panic mitigations=off nokaslr no_timer_check \
            tsc=reliable nowatchdog rcupdate.rcu_cpu_stall_suppress=1 audit=0 apparmor=0 cryptomgr.notests init_on_alloc=0 \
            norandmaps net.ifnames=0 systemd.hostname=$name ip=$SUBNET.$number:::255.255.255.0:$name:eth0:none" \
        -chardev "file,id=console,path=$dir/$name.console,append=on" -serial chardev:console \
        -drive "file=$dir/$name.qcow2,if=none,cache=unsafe,id=root" -device virtio-blk-pci,drive=root "${disks[@]}" \
        -netdev "tap,id=net,ifname=tap$number,script=no,downscript=no" \
        -device "virtio-net-pci,netdev=net,romfile=,mac=52:54:00:99:00:$(printf %02x "$number")" \
        </dev/null >>"$dir/$name.console" 2>&1 &
    echo $! >"$dir/$name.pid"
    disown
}

# Kills the guest, which loses its page cache, and boots it again.
cut_power() {
    local pid
    pid=$(<"$dir/$1.pid")
    kill -KILL "$pid"
    disconnect "$1"
    timeout 60 tail --pid="$pid" -f /dev/null
    power_on "$1"
    await_boot "$1"
}

# Reboots the guest in order, and waits until it is back.
reboot_guest() {
    local old
    old=$(boot_id "$1")
    on "$1" 'systemd-run --quiet --on-active=2 --timer-property=AccuracySec=1 systemctl reboot'
    disconnect "$1"
    await_boot "$1" "$old"
}

# Waits until the guest has switched itself off.
await_power_off() {
    timeout "$SHUTDOWN_TIMEOUT_S" tail --pid="$(<"$dir/$1.pid")" -f /dev/null ||
        die "$1 did not shut down within $SHUTDOWN_TIMEOUT_S s"
    disconnect "$1"
}

# each HOST... -- FUNCTION [ARGUMENT...]: calls FUNCTION HOST ARGUMENT... for all hosts at once.
each() {
    local hosts=() host jobs=() job status=0
    while [ "$1" != -- ]; do hosts+=("$1") && shift; done
    for host in "${hosts[@]}"; do
        "$2" "$host" "${@:3}" &
        jobs+=($!)
    done
    for job in "${jobs[@]}"; do wait "$job" || status=1; done
    return $status
}

# on GUEST COMMAND: runs a shell command as root, with this function's standard input.
on() { timeout "$COMMAND_TIMEOUT_S" ssh -F "$dir/ssh_config" "$@"; }

disconnect() { ssh -F "$dir/ssh_config" -O exit "$1" 2>/dev/null || true; }

boot_id() { timeout 120 ssh -n -F "$dir/ssh_config" "$1" cat /proc/sys/kernel/random/boot_id; }

# await_boot GUEST [OLD_BOOT_ID]: waits until the guest accepts logins, in a boot other than the old one.
await_boot() {
    local deadline=$((SECONDS + BOOT_TIMEOUT_S)) id
    until id=$(boot_id "$1" 2>/dev/null) && [ "$id" != "${2-}" ]; do
        disconnect "$1"
        kill -0 "$(<"$dir/$1.pid")" || die "qemu of $1 has exited"
        [ $SECONDS -lt $deadline ] || die "$1 did not boot within $BOOT_TIMEOUT_S s"
        sleep 2
    done
    correct_clock "$1"
}

# A guest that boots on a busy host may misjudge the frequency of its TSC many times over. The HPET is slower, but right.
correct_clock() {
    local ahead_s
    ahead_s=$(($(on "$1" date +%s </dev/null) - $(guests_time)))
    [ "${ahead_s#-}" -gt 30 ] || return 0
    on "$1" "echo hpet >/sys/devices/system/clocksource/clocksource0/current_clocksource; date -s @$(guests_time)" </dev/null
}

copy_scripts() { tar -c -C "$here" inside | on "$1" 'tar -x -m -C /root && sync'; }

start_guests() {
    local name
    for name in "${!guest_number[@]}"; do power_on "$name"; done
    for name in "${!guest_number[@]}"; do
        await_boot "$name"
        copy_scripts "$name"
    done
    echo "$test_name: booted after $SECONDS s; logs are in $dir"
}

install_binary() {
    strip -o "$dir/cluster" "$binary"
    on "$1" 'install -m 755 /dev/stdin /usr/local/bin/cluster && sync' <"$dir/cluster"
}

# Copies this machine's smartctl to the guest, and loads the SATA drivers, which the image lacks.
install_smartctl() {
    local files=$dir/smartctl-files
    [ -x /usr/sbin/smartctl ] || die "smartmontools is not installed"
    mkdir -p "$files"
    dpkg-deb --fsys-tarfile "$("$here/guest")/kernel.deb" |
        tar -x -C "$files" --wildcards --transform 's|.*/||' '*/ata/'{libata,libahci,ahci}'.ko*'
    cp /usr/sbin/smartctl "$files"
    # shellcheck disable=SC2016 # The guest expands these.
    tar -c -C "$files" . | on "$1" 'set -e; mkdir -p drivers; cd drivers; tar -x -m; mv smartctl /usr/sbin; modprobe -a sd_mod nvme
        for module in libata libahci ahci; do [ -d "/sys/module/$module" ] || insmod $module.ko*; done; udevadm settle'
}

# inside GUEST SCRIPT FUNCTION [ARGUMENT...]: calls a function of inside/SCRIPT.sh in the guest.
inside() {
    local call
    printf -v call '%q ' "${@:3}"
    on "$1" "cd /root; . inside/common.sh; . inside/$2.sh; $call" </dev/null
}

report_failure() {
    local name
    tail -n 60 "$dir/$1.log"
    for name in "${!guest_number[@]}"; do
        echo "--- $name"
        COMMAND_TIMEOUT_S=120 inside "$name" common diagnose 2>&1 || tail -n 30 "$dir/$name.console"
    done
}

# stage NAME COMMAND...: runs one step with its output in DIR/NAME.log. A failure ends the test, because later stages
# build on earlier ones.
stage() {
    local name=$1 began guest
    shift
    while ! grep -qxF "$name" "$dir/passed"; do
        began=$SECONDS
        # As a background job, the command keeps `set -e`; as a condition it would not.
        "$@" >"$dir/$name.log" 2>&1 </dev/null &
        if wait $!; then
            echo "$name" >>"$dir/passed"
            echo "test $test_name::$name ... ok ($((SECONDS - began)) s)"
            break
        fi
        report_failure "$name"
        echo "test $test_name::$name ... FAILED; disks and logs are in $dir"
        if [ -z "$hold" ] || ! ask_to_retry; then
            echo "test result: FAILED. $passed passed; 1 failed; finished in ${SECONDS}s"
            for guest in "${!guest_number[@]}"; do COMMAND_TIMEOUT_S=60 on "$guest" sync </dev/null || true; done
            exit 1
        fi
        for guest in "${!guest_number[@]}"; do copy_scripts "$guest"; done
    done
    passed=$((passed + 1))
}

# independent_stage NAME COMMAND...: a stage that no later one builds on, and that --only can therefore select.
independent_stage() {
    if [ -n "$only" ]; then
        [ "$only" = "$1" ] || return 0
        has_run_only=1
        sed -i "/^$1\$/d" "$dir/passed"
    fi
    stage "$@"
}

ask_to_retry() {
    local answer
    echo "Log in with: ssh -F $dir/ssh_config GUEST. Retry the stage? [y/N]"
    read -r -t "$HOLD_TIMEOUT_S" answer && [ "$answer" = y ]
}

finish() {
    [ -z "$only" ] || [ -n "$has_run_only" ] || die "there is no independent stage $only"
    echo "test result: ok. $passed passed; 0 failed; finished in ${SECONDS}s"
    [ -n "$temporary" ] || return 0
    # A daemon that still runs would create files during the removal. The PID namespace holds only this test's processes.
    [ $$ = 1 ] || die 'the test has no PID namespace'
    local pid pids=(/proc/[0-9]*)
    pids=("${pids[@]#/proc/}")
    disown -a
    for pid in "${pids[@]}"; do [ "$pid" = 1 ] || kill -KILL "$pid" 2>/dev/null || true; done
    for pid in "${pids[@]}"; do [ "$pid" = 1 ] || timeout 60 tail --pid="$pid" -s 0.1 -f /dev/null || true; done
    rm -rf "$dir"
}
