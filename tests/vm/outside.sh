# shellcheck shell=bash disable=SC2154 # lib.sh sets the variables.
# A cluster outside the guests, on the test's private network: three nodes, two witnesses and two gateways, and their
# failures. The test defines `guest`, which calls `await_progress` and `has_paths` in the initiator's guest.

HOST=$SUBNET.254
AWAIT_TIMEOUT_S=300

cluster() { "$binary" --config "$dir/cluster.toml" "$@"; }

await() {
    local deadline=$((SECONDS + AWAIT_TIMEOUT_S))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || die "timed out: $*"
        sleep 0.5
    done
}

is_healthy() { cluster status | grep -q ^HEALTHY; }
owner() { cluster show-volume tank --json | jq -r .export; }
other_than() { if [ "$1" = gateway-1 ]; then echo gateway-2; else echo gateway-1; fi; }
is_owner() { [ "$(owner)" = "$1" ]; }
signal() { kill "-$1" "$(cat "$dir/$2.pid")"; }

# Each gateway is a host of its own, so that it can be cut off.
add_gateway() {
    local name=gateway-$1 address=$SUBNET.10$1
    unshare --net sleep infinity &
    echo $! >"$dir/$name.net"
    await test "$(readlink /proc/self/ns/net)" != "$(sleep 1 && readlink "/proc/$!/ns/net")"
    ip link add "$name" up master br0 type veth peer name eth0 netns $!
    nsenter --target $! --net sh -ec "ip link set lo up; ip link set eth0 up; ip address add $address/24 dev eth0"
    printf '%s\n' "name = '$name'" "members = ['$HOST:7410', '$HOST:7420', '$HOST:7430']" "listen = '$address:7410'" \
        "portal = '$address:3260'" 'insecure = true' >"$dir/$name.toml"
    start "$name"
}

# start NAME: starts a member or a gateway.
start() {
    local run=("$binary" node)
    [ ! -e "$dir/$1.net" ] || run=(nsenter --target "$(cat "$dir/$1.net")" --net "$binary" gateway)
    MD99_NO_BUSY_POLL=true "${run[@]}" --config "$dir/$1.toml" >>"$dir/$1.log" 2>&1 &
    echo $! >"$dir/$1.pid"
    disown
}

members_start() {
    local id role members=()
    for id in 1 2 3 4 5; do
        role=node
        [ $id -le 3 ] || role=witness
        printf '%s\n' "id = $id" "name = '$role-$id'" "role = '$role'" "dir = '$dir/$role-$id'" 'insecure = true' \
            "control_listen = '$HOST:74${id}0'" >"$dir/$role-$id.toml"
        if [ $role = node ]; then
            printf '%s\n' "data_listen = '$HOST:74${id}1'" "pools = [{ name = 'a', path = '$dir/pool-$id' }]" \
                >>"$dir/$role-$id.toml"
            mkdir "$dir/pool-$id"
            members+=(--node "node-$id=$HOST:74${id}0,$HOST:74${id}1")
        else
            members+=(--witness "witness-$id=$HOST:74${id}0")
        fi
        start "$role-$id"
    done
    await cluster init --name "$test_name" "${members[@]}"
}

# cluster_starts [OPTION...]: also creates the volume tank with these options, and gives the guest `client` the cluster file.
cluster_starts() {
    members_start
    add_gateway 1
    add_gateway 2
    await cluster create-volume tank --size 256MiB --stripes 5 --chunk-size 256KiB --require-all-replicas \
        --gateway gateway-1 --gateway gateway-2 "$@"
    on client 'mkdir -p /etc/md99; cat >/etc/md99/cluster.toml' <"$dir/cluster.toml"
}

# survives BREAK MEND VICTIM: the load goes on with VICTIM broken, and again once it is back.
survives() {
    $1 "$3"
    await is_owner "$(other_than "$3")"
    guest await_progress
    # A frozen or cut-off gateway returns only after the initiator has given its path up.
    guest await has_paths 1
    guest await_progress
    $2 "$3"
    guest await has_paths 2
    await is_healthy
    guest await_progress
}

kill_it() { signal KILL "$1"; }
freeze() { signal STOP "$1"; }
thaw() { signal CONT "$1"; }
cut_off() { ip link set "$1" nomaster; }
reconnect() { ip link set "$1" master br0; }

roles_swap() {
    cluster export-volume tank --gateway "$(other_than "$(owner)")"
    guest await_progress
}

# A failed internal check ends no daemon, so only the logs show it.
no_daemon_has_panicked() {
    local status=0
    grep -a 'panicked at' "$dir"/*-[0-9].log || status=$?
    [ $status = 1 ]
}
