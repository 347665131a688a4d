# shellcheck shell=bash
# The guests' side of tests/vm/shares.

# shellcheck disable=SC2034 # common.sh reads it.
AWAIT_TIMEOUT_S=180

# ---- A gateway's host

# become_gateway ADDRESS MEMBERS_HOST
become_gateway() {
    await test -b /dev/disk/by-id/virtio-package
    tar -x -m -f /dev/disk/by-id/virtio-package
    disable_busy_polling
    dpkg --install 1.deb
    echo 'the key of every encrypted share in this test' >/etc/md99/key
    printf '%s\n' "name = '$HOSTNAME'" "members = ['$2:7410', '$2:7420', '$2:7430']" "listen = '$1:7410'" "portal = '$1:3260'" \
        'insecure = true' >/etc/md99/gateway.toml
    systemctl enable --now md99-gateway
    sync
}

# The server's own namespaces, which only its thread and nfsdcld have.
in_server() { nsenter --target "$(pgrep -nx nfsdcld)" --mount "$@"; }

has_files() { in_server ls -d "${@/#//run/md99-shares/volume/files/}"; }

# has_attributes FILE NAMES: the file has exactly these extended attributes.
has_attributes() {
    [ "$(in_server python3 -c 'import os, sys; print(*os.listxattr(sys.argv[1]))' "/run/md99-shares/volume/files/$1")" = "$2" ]
}

has_no_server() { ! pgrep -x 'nfsd|nfsdcld|md99-nfs-relay' && ! compgen -G '/sys/class/nvme/*'; }

# The log has at most five equal lines a minute, and counts the others when that minute ends.
replayed_changes() {
    journalctl -u md99-shares | sed -nE '/the previous server had made/ { s/.* suppressed=([0-9]+) .*/\1/p; t; s/.*/1/p }' |
        awk '{ sum += $1 } END { print sum + 0 }'
}

has_replayed() { [ "$(replayed_changes)" = "$1" ]; }

refused_clients() { journalctl -u md99-shares | grep -c 'NFS client refused' || true; }

relay_is_confined() {
    local relay task
    relay=/proc/$(pgrep -nx md99-nfs-relay)
    for task in "$relay"/task/*; do
        equal "the rights of $task" "$(grep -E '^(Uid|Gid|Groups|Cap...|NoNewPrivs):' "$task/status" | cut -f 2- | xargs)" \
            "$(echo 65533{,,,,,,,} 0000000000000000{,,,,} 1)"
    done
    grep -E '^Max data size +1610612736 +1610612736' "$relay/limits"
    equal 'the files in its root' "$(ls -A "$relay/root/")" ''
    equal 'its open files' "$(find "$relay/fd" -lname '/*' ! -lname /dev/null)" ''
    systemd-analyze security md99-shares | tail -n 1
}

# The user 2000 is in the groups 2001 to 2020.
add_user_of_many_groups() {
    local group
    echo 'many:x:2000:2000::/:/bin/false' >>/etc/passwd
    for group in {2001..2020}; do echo "group$group:x:$group:many"; done >>/etc/group
}

# delay_lookups SECONDS
delay_lookups() {
    mv /usr/bin/id /usr/bin/id.real
    printf '%s\n' '#!/bin/sh' "[ \"\$1\" != -G ] || sleep $1" 'exec id.real "$@"' | install /dev/stdin /usr/bin/id
}

# nfsd then asks for the user's groups again.
hide_user_of_many_groups() {
    sed -i '/^many:/d' /etc/passwd
    nsenter --target "$(pgrep -nx nfsdcld)" --net sh -c 'date +%s >/proc/net/rpc/auth.unix.gid/flush'
}

# stall SECONDS: no write to the share ends for that long. nfsd must still count the lease of client-1 as renewed.
stall() {
    in_server fsfreeze --freeze /run/md99-shares/volume
    touch stalled
    sleep "$1"
    in_server sh -c 'cat /proc/fs/nfsd/clients/*/info' >clients || true
    rm stalled
    in_server fsfreeze --unfreeze /run/md99-shares/volume
    cat clients
    awk '/^seconds from last renew/ { age = $NF } /^name:.*client-1/ { renewed = age < 15 } END { exit !renewed }' clients
}

# start_plain_server VOLUME: the host's own nfsd, with as many threads as a share has.
start_plain_server() {
    mount --mkdir -o noatime "$(connect "$1")" /srv/plain
    printf '%s\n' '[nfsd]' threads=56 >/etc/nfs.conf
    echo '/srv/plain/files *(rw,sync,fsid=0,no_subtree_check)' >/etc/exports
    systemctl start nfs-server
}

stop_plain_server() {
    systemctl stop nfs-server nfsdcld
    : >/etc/exports
    umount /srv/plain
    cluster disconnect-volume "$1"
}

# ---- A client

start_load() {
    echo "$@" >load.names
    touch events
    systemd-run --quiet --same-dir --unit load python3 inside/nfs_load.py "$@"
    await_progress
}

# Every worker makes a step, and verifies what it has written.
await_progress() {
    local workers
    read -ra workers <load.names
    touch "${workers[@]/%/.asked}"
    await has_answered
}

has_answered() {
    if grep -m 5 FAULT events; then fail 'the load has seen a fault'; fi
    ! compgen -G '*.asked' >/dev/null
}

# Prints the longest pause of any worker since the last call.
take_pause() {
    rm -f busy
    await_progress >&2
    await_progress >&2
    cat events >&2
    awk '$3 > most { most = $3 } END { print most + 0 }' events
    : >events
}

# as_user ID COMMAND...: runs it in the groups 2001 to 2020.
as_user() { setpriv --reuid "$1" --regid "$1" --groups "$(seq -s , 2001 2020)" "${@:2}"; }

# Holds the lock until /tmp/held is removed.
hold_lock() { as_user 2000 flock /mnt/locked timeout 300 sh -c 'touch /tmp/held; while [ -e /tmp/held ]; do sleep 1; done'; }

try_lock() {
    local status=0
    as_user 2000 flock --nonblock --conflict-exit-code 9 /mnt/locked echo free || status=$?
    if [ $status = 9 ]; then echo busy; else return $status; fi
}

# NFS 4.1 would refuse the first two steps, and send the copy through this host.
uses_nfs_4_2() {
    fallocate --length 9M /mnt/sparse
    python3 -c 'import os; os.setxattr("/mnt/sparse", "user.a/b", b"c"); assert os.getxattr("/mnt/sparse", "user.a/b") == b"c"'
    dd if=/dev/urandom of=/mnt/sparse bs=1M count=1 seek=8 conv=fsync
    fallocate --punch-hole --length 8M /mnt/sparse
    python3 -c 'import os; assert os.lseek(os.open("/mnt/sparse", os.O_RDONLY), 0, os.SEEK_DATA) == 8 << 20'
    cp --sparse=never /mnt/sparse /mnt/dense
    python3 -c 'import os; a, b = open("/mnt/dense"), open("/mnt/copy", "w"); [os.copy_file_range(a.fileno(), b.fileno(), 9 << 20) for _ in range(9)]'
    grep -E '^\s+COPY: [1-9]' /proc/self/mountstats
    cmp /mnt/sparse /mnt/copy
    rm /mnt/{sparse,dense,copy}
}

is_larger_than() { [ "$(df --block-size=1M --output=size "$1" | tail -n 1)" -gt "$2" ]; }

# write_rate WRITERS: prints the writes a second, with a file for each writer.
write_rate() {
    fio --name "$HOSTNAME" --directory /mnt --numjobs "$1" --thread --size 256k --bs 4k --rw randwrite --direct 1 --sync 1 \
        --overwrite 1 --time_based --ramp_time 1 --runtime 5 --group_reporting --output-format json --output fio.json >&2
    jq '.jobs[0].write.iops | round' fio.json
}
