# shellcheck shell=bash disable=SC2154 # The test sets repo, top, dir and cgroup.
# Kubernetes nodes made of namespaces. Node nN has the host number N on two networks, and an ext4 root disk in memory.
#
# $dir/nodes/NAME has the node's `root`, its `log` directory, its host `number`, and its `pid` while it is powered on.

SUBNET=10.0.0
SECOND_SUBNET=10.0.1
# Nothing answers there, unless a scenario starts `service`.
CLUSTER_DNS=$SUBNET.254
ROOT_DISK_SIZE=8G
# A cgroup would otherwise weigh as much as one thread, and a busy machine would starve the node until raft fails.
CPU_SHARES=8192

add_networks() {
    local index=0 subnet
    for subnet in $SUBNET $SECOND_SUBNET; do
        # A bridge would otherwise change its hardware address with its ports.
        ip link add br$index address 02:00:00:00:0$index:fe up type bridge
        ip address add "$subnet.254/24" dev br$((index++))
    done
}

# The cgroups in which the test was started, one for each hierarchy.
parent_cgroups() { sed -nE 's|^[0-9]+:(name=)?([^:]+):|/sys/fs/cgroup/\2|p' "$top/cgroups"; }

remove_cgroups() {
    local parent group
    for parent in $(parent_cgroups); do
        for group in "$parent/$cgroup"-*; do
            [ ! -d "$group" ] || await find "$group" -depth -type d -delete
        done
    done
}

# join_cgroups NODE: moves this process into the cgroups that the node sees as its roots.
join_cgroups() {
    local parent file
    for parent in $(parent_cgroups); do
        mkdir -p "$parent/$cgroup-$1"
        for file in cpuset.{cpus,mems}; do
            [ ! -e "$parent/$file" ] || cat "$parent/$file" >"$parent/$cgroup-$1/$file"
        done
        [ ! -e "$parent/cpu.shares" ] || echo $CPU_SHARES >"$parent/$cgroup-$1/cpu.shares"
        echo $BASHPID >"$parent/$cgroup-$1/cgroup.procs"
    done
}

root_of() { echo "$dir/nodes/$1/root"; }

# The nodes that are powered on.
nodes() { find "$dir/nodes" -maxdepth 2 -name pid -printf '%P\n' | cut -d/ -f1 | sort -V; }

# create_node NODE: makes its disks.
create_node() {
    local home=$dir/nodes/$1 disks=$top/memory/nodes/$1 database
    mkdir -p "$home"/{root,log} "$disks"
    echo "${1#n}" >"$home/number"
    mkfs.ext4 -q -m 0 -J size=8 -N 20000 "$disks/root.img" $ROOT_DISK_SIZE >/dev/null
    mount -o loop "$disks/root.img" "$home/root"
    # The nodes share the images' files, but not containerd's databases.
    cp -al "$top/memory/images" "$disks/containerd"
    for database in "$top"/memory/images/*/*.db; do
        cp --remove-destination "$database" "$disks/containerd/${database#"$top/memory/images/"}"
    done
    mount --mkdir --bind "$disks/containerd" "$home/root/var/lib/containerd"
    mount --mkdir --bind "$home/log" "$home/root/var/log"
    install -D "$KUBECONFIG" "$home/root/etc/kubeconfig"
    ip netns add "$1"
    ip -n "$1" link set lo up
    ip link add "$1-0" master br0 up type veth peer eth0 netns "$1"
    ip link add "$1-1" master br1 up type veth peer eth1 netns "$1"
}

# start_node NODE [KUBELET_OPTION...]
start_node() {
    local home=$dir/nodes/$1 number
    number=$(<"$home/number")
    ip -n "$1" -batch - <<EOF
address add $SUBNET.$number/24 dev eth0
address add $SECOND_SUBNET.$number/24 dev eth1
link set eth0 up
link set eth1 up
route add default via $SUBNET.254
EOF
    (
        join_cgroups "$1"
        exec env -i PATH="$PATH" GOGC=300 GOMAXPROCS=1 setsid nsenter "--net=/run/netns/$1" \
            unshare --cgroup --mount --pid --uts --ipc --fork "$repo/tests/kubernetes/boot" "$1" "$home/root" \
            "$SUBNET.$number" --cluster-dns "$CLUSTER_DNS" --cluster-domain cluster.local "${@:2}"
    ) >>"$home/log/boot.log" 2>&1 </dev/null &
    echo $! >"$home/pid"
    disown $!
}

# kill_node NODE: the node falls silent. Its page cache survives, unlike that of a real server.
kill_node() {
    local pid
    pid=$(<"$dir/nodes/$1/pid")
    rm "$dir/nodes/$1/pid"
    ip -n "$1" -4 address flush scope global
    kill -KILL "$(pgrep --parent "$pid")"
    timeout "$AWAIT_TIMEOUT_S" tail --pid="$pid" -s 0.1 -f /dev/null
}

# add_node NODE [KUBELET_OPTION...]
add_node() {
    create_node "$1"
    start_node "$@"
}

add_nodes() {
    local node
    for node; do add_node "$node"; done
    for node; do await is_ready "$node"; done
}

delete_node() {
    kill_node "$1"
    kubectl delete node "$1"
}

# drain NODE [SECONDS]
drain() { kubectl drain "$1" --ignore-daemonsets --delete-emptydir-data --timeout "${2-$AWAIT_TIMEOUT_S}s"; }

uncordon_all() { kubectl uncordon --selector kubernetes.io/os; }
