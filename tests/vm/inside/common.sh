# shellcheck shell=bash
# Assertions and helpers for the functions that run inside a guest.
set -eEuo pipefail
shopt -s inherit_errexit
trap 'echo "failed with status $? at ${BASH_SOURCE[0]-}:$LINENO: $BASH_COMMAND" >&2' ERR

AWAIT_TIMEOUT_S=600
DEV_DIR=/srv/md99
export LVM_SUPPRESS_FD_WARNINGS=1
[ ! -d $DEV_DIR ] || export MD99_CONFIG=$DEV_DIR/cluster.toml

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# await COMMAND...: repeats the command until it succeeds.
await() {
    local deadline=$((SECONDS + AWAIT_TIMEOUT_S))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || fail "timed out after $AWAIT_TIMEOUT_S s: $*"
        sleep 1
    done
}

# equal WHAT ACTUAL EXPECTED
equal() { [ "$2" = "$3" ] || fail "$1: got '$2', expected '$3'"; }

# refused PATTERN COMMAND...: the command fails, and its output matches the extended regular expression.
refused() {
    local output
    if output=$("${@:2}" 2>&1); then fail "succeeded: ${*:2}: $output"; fi
    echo "$output"
    grep -Eqi -- "$1" <<<"$output" || fail "the error of '${*:2}' does not match '$1'"
}

# prints PATTERN COMMAND...: the command's output matches the extended regular expression.
prints() {
    local output
    output=$("${@:2}" 2>&1) || true
    grep -Ei -- "$1" <<<"$output"
}

disk() { readlink -e "/dev/disk/by-id/virtio-$1"; }

# Busy-polling would take the emulated CPU away from the other daemons.
disable_busy_polling() {
    mkdir -p /etc/systemd/system/md99-.service.d
    printf '%s\n' '[Service]' Environment=MD99_NO_BUSY_POLL=true >/etc/systemd/system/md99-.service.d/emulation.conf
}

# Installs the files that `add_package` has put on a disk.
install_package() {
    await test -b /dev/disk/by-id/virtio-package
    tar -x -m --no-overwrite-dir -C / -f /dev/disk/by-id/virtio-package
    disable_busy_polling
    ./postinst configure
    sync -f /
}

# tests/vm/shutdown shows what the guard does.
shutdown_guard_is_armed() { systemctl is-active md99-shutdown-watch && systemctl is-active md99-shutdown-release; }

# dev_up ARGUMENT...: starts the development cluster in $DEV_DIR.
dev_up() {
    export MD99_CONFIG=$DEV_DIR/cluster.toml
    # Busy-polling would take an emulated CPU away from the other daemons.
    MD99_NO_BUSY_POLL=true cluster dev up --dir $DEV_DIR "$@"
}

dev() { MD99_NO_BUSY_POLL=true cluster dev "$@" --dir $DEV_DIR; }

# Connects a volume and prints its device.
connect() { cluster connect-volume "$1"; }

diagnose() {
    dmesg --level=emerg,alert,crit,err,warn | tail -n 8
    if [ -d $DEV_DIR ]; then
        find $DEV_DIR -type f -name log -exec tail -n 12 {} +
    else
        journalctl --no-pager -n 40 -u 'md99*' || true
        journalctl --no-pager -n 15 -u 'md99-shutdown-*' || true
        systemctl --no-pager list-jobs || true
    fi
    timeout 60 cluster status || true
}

health() { cluster status --json 2>/dev/null | jq -r .health; }

healthy() { [ "$(health)" = HEALTHY ]; }

# contents LABEL MIB: prints reproducible data of just over MIB. Each repetition of the random part has a different
# alignment, so a misplaced block shows.
contents() {
    local parts=()
    [ -e /root/random ] || head -c $((1024 * 1024 + 1)) /dev/urandom >/root/random
    while [ ${#parts[@]} -lt "$2" ]; do parts+=(/root/random); done
    cat - "${parts[@]}" <<<"$1"
}

write_file() { contents "${1##*/}" "$2" | dd of="$1" bs=1M iflag=fullblock conv=fsync status=none; }

check_file() { contents "${1##*/}" "$2" | cmp - "$1"; }

# Fails the test if replicas differ. A slow guest may drop a replica at any time, so that is only a reason to repeat.
compared_all_replicas() {
    cluster verify-volume "$1" --json >verify.json || true
    [ -s verify.json ] || return 1
    equal 'blocks that differ' "$(jq .differences verify.json)" 0
    jq -e .equal verify.json
}

replicas_agree() {
    await healthy
    await compared_all_replicas "${1-tank}"
}

# run_gateway ADDRESS MEMBERS_HOST: its name is not the host's, so it must be found by its address.
run_gateway() {
    printf '%s\n' "name = '$HOSTNAME-gw'" "members = ['$2:7410', '$2:7420', '$2:7430']" "listen = '$1:7410'" "portal = '$1:3260'" \
        'insecure = true' >gateway.toml
    systemd-run --unit md99-test-gateway --setenv MD99_NO_BUSY_POLL=true /usr/local/bin/cluster gateway --config /root/gateway.toml
}
