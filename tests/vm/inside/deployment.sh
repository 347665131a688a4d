# shellcheck shell=bash
# The guests' side of tests/vm/deployment.

MOUNT=/mnt/tank
export DEBIAN_FRONTEND=noninteractive

# add_repository ADDRESS PORT
add_repository() {
    # The image may have kept the proxy through which it was built.
    echo "Acquire::http::Proxy::$1 \"DIRECT\";" >/etc/apt/apt.conf.d/99md99-test
    echo "deb [trusted=yes] http://$1:$2 stable main" >/etc/apt/sources.list.d/md99.list
    await apt-get update --error-on=any
    prints 'Candidate: [0-9]' apt-cache policy md99
    disable_busy_polling
}

# Runs one block of the guide. Its variables are saved for the next block, as if the shell had stayed open.
run_block() {
    touch variables
    bash -ec '. ./variables; set -ax; . ./block; set +x; export -p >variables'
}

only_root_is_an_admin() {
    equal 'admin identity' "$(stat -c '%U %a' /etc/md99/admin)" 'root 700'
    equal "gateway's key" "$(stat -c '%U %a' /var/lib/md99/gateway/tls/identity.key)" 'md99 600'
    refused 'permission denied' runuser -u md99 -- cluster list-volumes
}

every_drill_passed() {
    jq -c '.scenarios[] | del(.timeline, .events)' drill.json
    equal 'scenarios that passed' "$(jq -c '[.scenarios[] | select(.data_correct and .error == null) | .scenario] | sort' drill.json)" \
        "$(cluster drill --list --json | jq -c '[.scenarios[] | select(.description | endswith("only when named") | not) | .scenario] | sort')"
    [ -s drill.html ]
}

drill_refuses_an_unreachable_host() {
    await healthy
    # No guest has this address.
    refused '10\.0\.0\.77' cluster drill --ssh root --yes --host server1=10.0.0.77
    equal volumes "$(cluster status --json | jq -c '[.volumes[].name]')" '["tank"]'
}

main_pid() { systemctl show --value -p MainPID "$1"; }

write_through_mount() {
    local gateway flags pf_memalloc_noio=0x80000
    await mountpoint -q $MOUNT
    gateway=$(main_pid md99-gateway)
    equal 'OOM score of the gateway' "$(<"/proc/$gateway/oom_score_adj")" -1000
    flags=$(cut -d' ' -f9 "/proc/$gateway/stat")
    ((flags & pf_memalloc_noio)) || fail "the gateway has not set PR_SET_IO_FLUSHER"
    time write_file $MOUNT/large "$1"
    equal 'PID of the gateway' "$(main_pid md99-gateway)" "$gateway"
    equal 'OOM kills' "$(awk '$1 == "oom_kill" { print $2 }' /proc/vmstat)" 0
    if prints 'I/O error|EXT4-fs error' dmesg; then fail "the kernel saw errors on the volume"; fi
}

volume_is_back() {
    await mountpoint -q $MOUNT
    await healthy
    journalctl -b -1 -o cat | grep -E "^(Unmounted|Stopping|Stopped) (mnt-tank|md99-(volume|gateway|witness))" | tee shutdown.log
    prints '^Unmounted' grep -m 1 -E "^Unmounted|md99-(gateway|witness)" shutdown.log ||
        fail "the gateway or a witness stopped before the volume was unmounted"
    time check_file $MOUNT/large "$1"
}

no_unit_failed() { equal 'failed units' "$(systemctl list-units --failed --plain --no-legend)" ''; }

runtime_directory_survives_a_restart() {
    local before
    before=$(stat -c '%i %n' /run/md99/*)
    systemctl restart md99-node
    equal 'files in /run/md99' "$(stat -c '%i %n' /run/md99/*)" "$before"
}

invocations() { systemctl show -p Id -p InvocationID -p ActiveState 'md99-*' | sort; }

# dpkg runs the package's scripts as it does for an upgrade.
reinstallation_restarts_nothing() {
    local before
    before=$(invocations)
    prints '^ActiveState=active' echo "$before"
    apt-get install -y --reinstall md99 | tee reinstall.log
    grep -q '^Setting up md99' reinstall.log
    equal units "$(invocations)" "$before"
}

purge_keeps_data() {
    local volumes
    volumes=$(lvs --noheadings -o lv_uuid vg0)
    apt-get purge -y md99 2>&1 | tee purge.log
    grep -q 'md99: warning: the cluster may need this host' purge.log
    equal 'logical volumes' "$(lvs --noheadings -o lv_uuid vg0)" "$volumes"
    [ -n "$(ls /var/lib/md99/node)" ] || fail "the node's state is gone"
    apt-get install -y md99
    systemctl is-enabled md99-node
    systemctl restart md99-node
}

release_volume() {
    umount $MOUNT || true
    sed -i "\| $MOUNT |d" /etc/fstab
    systemctl daemon-reload
    cluster disconnect-volume tank
}

wipe_host() {
    apt-get purge -y md99
    rm -rf /etc/md99 /var/lib/md99 /run/md99
    if [ -e /dev/vdb ]; then
        vgremove --force --force --yes vg0 || true
        wipefs --all /dev/vd{b..f}
    fi
}

host_state() { invocations && find /etc/md99 -type f -printf '%p %T@\n' | sort; }

record_state() { host_state >state; }

state_is_unchanged() { host_state | diff state -; }

volume_with_a_prefix_connects() {
    local iqn=iqn.2026-01.com.example:lab:tank device
    await healthy
    equal 'members and pools' "$(cluster status --json | jq -c '[.members, .pools | length]')" '[5,15]'
    cluster create-volume tank --size 64M
    device=$(connect tank)
    systemctl is-active "md99-volume@$iqn.service"
    # The manual's filter for lvm.conf depends on this link.
    [ -L "/dev/disk/by-path/io.md99:$(basename "$(readlink -e "$device")")" ]
    write_file "$device" 8
    replicas_agree
    cluster disconnect-volume tank
    refused 'no active sessions' iscsiadm -m session
}
