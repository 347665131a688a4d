# shellcheck shell=bash
# Access lists and CHAP with the kernel's initiator, for tests/vm/lvm. The stages share the volume `guarded`.

TARGET=iqn.2026-11.io.md99:guarded

own_name() { sed -n 's/^InitiatorName=//p' /etc/iscsi/initiatorname.iscsi; }

portal() { cluster show-volume guarded --json | jq -r .portal; }

record() { iscsiadm -m node -T $TARGET "$@"; }

set_auth() { record -o update -n "node.session.auth.$1" -v "$2"; }

sessions() { cluster list-sessions guarded --json | jq -c "[.sessions[] | $1]"; }

has_sessions() { [ "$(sessions "$1")" = "$2" ]; }

logs_in() {
    record --login
    equal 'CHAP user, and whether CHAP is mutual' "$(sessions '.chap_user, .mutual_chap')" "$1"
    record --logout
    await has_sessions . '[]'
}

is_discovered() { iscsiadm -m discovery -t sendtargets -p "$(portal)" -o nonpersistent | grep $TARGET; }

open_iscsi_needs_chap() {
    local algorithm
    cluster create-volume guarded --size 8MiB --stripes 1
    cluster allow-initiator guarded iqn.2026-01.example:other
    record -p "$(portal),1" -o new
    refused 'authorization failure' record --login
    ! is_discovered || fail 'discovery lists a volume that this host may not use'

    echo initiator-secret >initiator.secret
    echo target-secret-16 >target.secret
    cluster allow-initiator guarded "$(own_name)" --chap-user host --chap-secret-file initiator.secret \
        --mutual-chap-user gateway --mutual-chap-secret-file target.secret
    is_discovered
    refused 'authorization failure' record --login
    set_auth authmethod CHAP
    set_auth username host
    set_auth password not-the-secret
    refused 'authorization failure' record --login
    set_auth password initiator-secret
    logs_in '["host",false]'

    set_auth username_in gateway
    set_auth password_in not-the-secret
    refused 'could not log' record --login
    await has_sessions . '[]'
    set_auth password_in target-secret-16
    for algorithm in MD5 SHA256 SHA3-256; do
        set_auth chap_algs $algorithm
        logs_in '["host",true]'
    done
    record -o delete
}

connect_volume_uses_given_or_generated_credentials() {
    local device user
    cluster allow-initiator guarded "$(own_name)" --read-only --chap-user host --chap-secret-file initiator.secret
    refused 'chap-secret-file' cluster connect-volume guarded
    device=$(cluster connect-volume guarded --chap-secret-file initiator.secret)
    equal 'write protection' "$(blockdev --getro "$device")" 1
    cluster disconnect-volume guarded
    cluster revoke-initiator guarded "$(own_name)"

    device=$(connect guarded)
    write_file "$device" 1
    equal 'mutual CHAP' "$(sessions .mutual_chap)" '[true]'
    user=$(sessions .chap_user)
    equal 'device after repeating the command' "$(connect guarded)" "$device"
    # The kernel reconnects with the credentials in the record.
    cluster disconnect-initiator guarded "$(own_name)"
    await has_sessions .chap_user "$user"
    contents "${device##*/}" 1 >written-data
    dd if="$device" bs=1M count=1 iflag=direct status=none | cmp -n $((1024 * 1024)) - written-data
    equal 'records that other users can read' "$(find /etc/iscsi/nodes -type f -perm /077)" ''
    cluster disconnect-volume guarded
    cluster delete-volume guarded --yes
}
