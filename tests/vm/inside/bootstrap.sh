# shellcheck shell=bash
# The guests' side of tests/vm/bootstrap.

MOUNT=/mnt/tank
PATH=/usr/lib/postgresql/17/bin:$PATH
export DEBIAN_FRONTEND=noninteractive PGDATA=$MOUNT/data PGUSER=postgres PGHOST=/tmp PGCTLTIMEOUT=600

prepare() {
    grep '^13\.' /etc/debian_version
    disable_busy_polling
    echo 'deb [trusted=yes] file:/srv/packages ./' >/etc/apt/sources.list
    case $HOSTNAME in
        server1)
            dpkg --purge lvm2
            await test -b /dev/disk/by-id/virtio-ext4 -a -b /dev/disk/by-id/virtio-raw
            mkfs.ext4 -q -F "$(disk ext4)"
            echo 'data without a signature' | dd of="$(disk raw)" bs=1M seek=3 conv=fsync
            ;;
        server2) systemctl enable --now firewalld && await firewall-cmd --state ;;
        server3) echo kernel.io_uring_disabled=2 | tee /etc/sysctl.d/io_uring.conf | sysctl -p - ;;
        client) dpkg --purge open-iscsi ;;
    esac
}

# cluster_has SERVERS: each has two blank disks.
cluster_has() {
    await healthy
    equal 'nodes, pools and gateways' \
        "$(md99 status --json | jq -c '[(.members | map(select(.role == "node"))), .pools, .gateways | length]')" "[$1,$(($1 * 2)),1]"
}

connect_volume() {
    md99 create-volume tank --size 256M
    md99 connect-volume tank >device
    [ -b "$(<device)" ]
}

firewalld_keeps_its_ports() {
    firewall-cmd --reload
    equal 'open ports' "$(firewall-cmd --list-ports)" '7400/tcp 7401/tcp'
}

node_runs_without_io_uring() { await prints 'io_uring is unavailable' journalctl -u md99-node; }

as_postgres() { (cd / && setpriv --reuid postgres --regid postgres --clear-groups "$@"); }

mount_volume() { mountpoint -q $MOUNT || { await test -b "$(<device)" && mount "$(<device)" $MOUNT; }; }

start_database() {
    mount_volume
    as_postgres pg_ctl status || as_postgres pg_ctl start --log /tmp/postgresql.log -o "-k $PGHOST -c listen_addresses= -c jit=off"
}

create_database() {
    mkfs.ext4 -q "$(<device)"
    mkdir -p $MOUNT
    mount_volume
    install -d -o postgres $PGDATA
    as_postgres initdb --data-checksums --no-locale --auth trust --wal-segsize 1 --sync-method syncfs
    start_database
    pgbench --initialize --init-steps dtGp
}

query() { psql --no-align --tuples-only --command "$1"; }

transactions() { query 'select count(*) from pgbench_history'; }

has_committed_more_than() { [ "$(transactions)" -gt "$1" ]; }

drill_under_load() {
    local load
    start_database
    await healthy
    pgbench --no-vacuum --rate 1 --time 3600 >pgbench.log 2>&1 &
    load=$!
    await has_committed_more_than "$(transactions)"
    md99 drill --ssh root --yes --report drill.html --size 8MiB --timeout 900 --json >drill.json
    kill -0 $load || fail "pgbench has ended: $(<pgbench.log)"
    await has_committed_more_than "$(transactions)"
    kill $load
    if grep -E 'PANIC|ERROR' /tmp/postgresql.log; then fail 'PostgreSQL saw errors'; fi
    if prints 'I/O error|EXT4-fs error' dmesg; then fail 'the kernel saw errors on the volume'; fi
}

check_database() {
    local committed
    start_database
    committed=$(transactions)
    # The checks must read the volume, and not a cache.
    as_postgres pg_ctl stop
    umount $MOUNT
    mount_volume
    as_postgres pg_checksums --check
    start_database
    pg_amcheck --install-missing --heapallindexed --parent-check postgres
    has_committed_more_than $((committed - 1))
    equal 'sum of the balances' "$(query 'select sum(abalance) from pgbench_accounts')" "$(query 'select sum(delta) from pgbench_history')"
    replicas_agree
}

daemons() { systemctl show -p InvocationID md99-node md99-gateway; }

record_daemons() { daemons >invocations; }

daemons_are_unchanged() { daemons | diff invocations -; }
