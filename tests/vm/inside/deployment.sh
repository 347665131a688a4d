# shellcheck shell=bash
# The guests' side of tests/vm/deployment.

MOUNT=/mnt/tank
export DEBIAN_FRONTEND=noninteractive

# Runs one block of the guide. Its variables are saved for the next block, as if the shell had stayed open.
run_block() {
    touch variables
    bash -ec '. ./variables; set -ax; . ./block; set +x; export -p >variables'
}

every_drill_passed() {
    jq -c '.scenarios[] | del(.timeline, .events)' drill.json
    equal 'scenarios that passed' "$(jq -c '[.scenarios[] | select(.data_correct and .error == null) | .scenario] | sort' drill.json)" \
        "$(cluster drill --list --json | jq -c '[.scenarios[].scenario] | sort')"
    [ -s drill.html ]
}

drill_refuses_an_unreachable_host() {
    await healthy
    # No guest has this address.
    refused '10\.0\.0\.77' cluster drill --ssh root --yes --host node-1=10.0.0.77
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

upgrade_restarts_nothing() {
    local before
    before=$(invocations)
    prints '^ActiveState=active' echo "$before"
    apt-get install -y ./later.deb
    prints '\+later$' dpkg-query -W md99
    equal units "$(invocations)" "$before"
}

purge_keeps_data() {
    local volumes
    volumes=$(lvs --noheadings -o lv_uuid md99)
    apt-get purge -y md99
    equal 'logical volumes' "$(lvs --noheadings -o lv_uuid md99)" "$volumes"
    [ -n "$(ls /var/lib/md99/node)" ] || fail "the node's state is gone"
    apt-get install -y ./md99_*.deb
    systemctl enable md99-node
    systemctl restart md99-node
}
