# shellcheck shell=bash
# The laptop of tests/vm/remote-backup.

export MD99_CONFIG=/srv/laptop/cluster.toml
RESTORE_MIB=192

# shape UP_MBIT DOWN_MBIT: each direction has half of the round trip, and a queue of 400 ms.
shape() {
    local device rate=$1
    for device in eth0 ifb0; do
        tc qdisc del dev $device root 2>/dev/null || true
        tc qdisc add dev $device root handle 1: netem delay 37.5ms limit 20000
        # A bucket of 20 ms makes up for the guest's late timers.
        tc qdisc add dev $device parent 1:1 tbf rate "${rate}mbit" burst $((rate * 2500 + 3000)) latency 400ms
        rate=$2
    done
}

# seconds COMMAND...: prints how long the command takes.
seconds() {
    local began=$EPOCHREALTIME
    "$@" >&2
    awk "BEGIN { print $EPOCHREALTIME - $began }"
}

# record WHAT EXPRESSION COMPARISON
record() { awk "BEGIN { v = $2; printf \"%-52s %6.2f (goal $3) %s\n\", \"$1\", v, (v $3) ? \"ok\" : \"MISSED\" }" >>results; }

# The cluster's health is no guide here, because the host's disk may be nearly full.
all_nodes_ready() { [ "$(cluster status --json | jq '.pools | length')" = 3 ]; }

all_in_sync() { cluster show-volume backup3 --json | jq -e 'all(.mirrors[]; (.in_sync.members | length) == 3)'; }

sent_bytes() { cat /sys/class/net/eth0/statistics/tx_bytes; }

join_cluster() {
    modprobe ifb numifbs=1
    ip link set ifb0 up
    tc qdisc add dev eth0 ingress
    tc filter add dev eth0 parent ffff: u32 match u32 0 0 action mirred egress redirect dev ifb0
    shape 3 50
    cluster join "$1" --gateway --remote --dir /srv/laptop
    systemd-run --unit md99-laptop --setenv MD99_NO_BUSY_POLL=true cluster gateway --config /srv/laptop/gateway.toml
    await prints ' up ' cluster list-gateways
    await all_nodes_ready
    head -c 32 /dev/urandom >key
    chmod 600 key
}

# format UP_MBIT: formats a new volume.
format() {
    local name=backup$1 device before took
    shape "$1" 50
    cluster create-volume "$name" --size 80G --encrypt --key-file key
    device=$(connect "$name")
    before=$(sent_bytes)
    # The goals leave no time for the 2 MiB of the orphan file, which Debian 13 adds by default.
    took=$(seconds mkfs.ext4 -q -O ^orphan_file "$device")
    record "mkfs at $1 Mbit/s, $((($(sent_bytes) - before) / 1000)) kB sent, in seconds" "$took" "< $(($1 == 1 ? 60 : 25))"
    mkdir -p /mnt/backup
    if [ "$1" = 3 ]; then mount "$device" /mnt/backup; else cluster disconnect-volume "$name"; fi
}

send_plainly() {
    python3 -c '
import socket, sys, time
began = time.monotonic()
with socket.create_connection((sys.argv[1], 9000)) as server, open("file", "rb") as file:
    server.sendfile(file)
    server.shutdown(socket.SHUT_WR)
    server.recv(1)
print(time.monotonic() - began)' "$1"
}

# copy UP_MBIT SERVER
copy() {
    local plain took
    head -c 11000000 /dev/urandom >file
    sync
    shape "$1" 50
    plain=$(send_plainly "$2")
    took=$(seconds sh -c "cp file /mnt/backup/file$1 && sync -f /mnt/backup")
    record "copy at $1 Mbit/s, relative to TCP's ${plain%.*} s" "$took / $plain" '<= 1.1'
}

restore() {
    local took
    shape 500 500
    write_file /mnt/backup/large $RESTORE_MIB
    sync
    echo 3 >/proc/sys/vm/drop_caches
    shape 10 50
    took=$(seconds dd if=/mnt/backup/large of=/dev/null bs=128k status=none)
    record 'restore, as a share of 50 Mbit/s' "$RESTORE_MIB * 1048576 * 8 / $took / 50e6" '>= 0.9'
    check_file /mnt/backup/large $RESTORE_MIB
}

# survive_outage SECONDS: cuts the uplink in the middle of a write.
survive_outage() {
    shape 10 50
    write_file /mnt/backup/interrupted 8 &
    sleep 3
    tc qdisc change dev eth0 root handle 1: netem loss 100%
    sleep "$1"
    shape 10 50
    wait $!
    await all_in_sync
}

disconnect_and_connect() {
    umount /mnt/backup
    prints 'may be switched off' cluster disconnect-volume backup3
    mount "$(cluster connect-volume backup3 --key-file key)" /mnt/backup
    check_file /mnt/backup/interrupted 8
    if dmesg | grep 'I/O error'; then fail 'the kernel saw an I/O error'; fi
}

check_goals() { if grep MISSED results; then fail 'a goal was missed'; fi; }
