# shellcheck shell=bash
# The workers' side of tests/vm/kubernetes.

WORKER=/opt/worker

# become_worker SUBNET OWN_NUMBER ALL_NUMBERS...
become_worker() {
    local subnet=$1 own=$2 other
    # The chart must need nothing on a host but the kernel's modules.
    systemctl mask --now iscsid.socket iscsid open-iscsi
    rm -r /etc/{iscsi,nvme} /usr/sbin/{iscsiadm,iscsid,nvme,multipath,lvm,nfsdcld,mount.nfs*} /usr/lib/udev/rules.d/*nvm*

    mkdir -p $WORKER /etc/cni/net.d
    echo "/dev/disk/by-id/virtio-worker $WORKER ext4 noatime 0 0" >>/etc/fstab
    cat >/etc/cni/net.d/pods.conflist <<EOF
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp",
 "ipam": {"type": "host-local", "dataDir": "/run/cni", "subnet": "10.244.$own.0/24", "routes": [{"dst": "0.0.0.0/0"}]}}]}
EOF
    cat >/etc/containerd.toml <<EOF
version = 2
root = "$WORKER/containerd"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:test"
disable_apparmor = true
cni = { bin_dir = "$WORKER/cni" }
EOF
    cat >/etc/kubelet.yaml <<EOF
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
makeIPTablesUtilChains: false
resolvConf: ""
runtimeRequestTimeout: 10m
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
EOF
    {
        echo "insmod $WORKER/overlay.ko"
        echo 'sysctl net.ipv4.ip_forward=1'
        # shellcheck disable=SC2016 # The guest's shell expands it.
        echo 'for _ in $(seq 300); do ip -4 address show eth0 | grep -q inet && break; sleep 1; done'
        echo "ip route replace default via $subnet.254 dev eth0 onlink"
        for other in "${@:3}"; do
            [ "$other" = "$own" ] || echo "ip route replace 10.244.$other.0/24 via $subnet.$other dev eth0 onlink"
        done
    } >/etc/prepare-worker
    # Like containerd's own unit, this one leaves the containers running when it stops.
    add_unit containerd "containerd --config /etc/containerd.toml" 'ExecStartPre=-/bin/sh /etc/prepare-worker' KillMode=process
    add_unit kubelet "kubelet --config /etc/kubelet.yaml --kubeconfig /etc/kubeconfig --node-ip $subnet.$own \
        --housekeeping-interval 1m"
    systemctl daemon-reload
    # On one emulated CPU, the kubelet would otherwise starve md99 until it loses its leader. With much less, md99 starves
    # the kubelet.
    systemctl set-property system.slice CPUWeight=20
    systemctl enable --now containerd kubelet
    sync
}

# add_unit NAME COMMAND [SETTING...]
add_unit() {
    printf '%s\n' '[Unit]' "RequiresMountsFor=$WORKER" After=network.target '[Install]' WantedBy=multi-user.target '[Service]' \
        "Environment=PATH=$WORKER/bin:/usr/sbin:/usr/bin" "ExecStart=$WORKER/bin/$2" Restart=always RestartSec=2 Delegate=yes \
        "${@:3}" >"/etc/systemd/system/$1.service"
}

# live_paths VOLUME: prints the address of each live path, and the state of any other.
live_paths() {
    local controller
    for controller in /sys/class/nvme/*; do
        grep -q ":$1$" "$controller/subsysnqn" || continue
        grep -vx live "$controller/state" || sed 's/^traddr=\([^,]*\).*/\1/' "$controller/address"
    done | sort
}

# Prints the memory of the processes with these names, in MiB. Pages that they share count once.
memory_of() {
    local name pid
    for name; do
        for pid in $(pgrep -x "${name:0:15}"); do cat "/proc/$pid/smaps_rollup"; done
    done | awk '/^Pss:/ { kib += $2 } END { print int(kib / 1024) }'
}
