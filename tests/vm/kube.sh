# shellcheck shell=bash disable=SC2154 # lib.sh sets dir, binary, repo and guest_number.
# A Kubernetes for tests/vm/kubernetes and kubernetes-upgrade: the control plane runs in the test's namespaces, and the
# workers are guests. tests/kubernetes uses the same control plane and images.
# It has no DNS and no kube-proxy. The API server listens on the address of its Service, and pods are routed.

API_SERVER=10.96.0.1
WORKER_PROGRAMS=(kubelet containerd containerd-shim-runc-v2 ctr runc)
CNI_PLUGINS=(/usr/lib/cni/{ptp,host-local,loopback})
SIDECAR_NAMES=(csi-provisioner csi-attacher csi-resizer csi-node-driver-registrar)
AWAIT_TIMEOUT_S=900
AWAIT_INTERVAL_S=2
# The release whose chart and program the tests upgrade, and further tags of the image under test.
# shellcheck disable=SC2034 # The tests use it.
LAST_RELEASE=1433424
IMAGE_TAGS=(next later)
# Kubernetes' default, by the workers' clocks.
NODE_GRACE_S=50
# Only the guests have this label, because only their kernels have an initiator.
GUEST_LABEL=initiator=kernel

# await COMMAND...: repeats the command until it succeeds.
await() {
    local deadline=$((SECONDS + AWAIT_TIMEOUT_S))
    until "$@"; do
        [ $SECONDS -lt $deadline ] || die "timed out after $AWAIT_TIMEOUT_S s: $*"
        sleep $AWAIT_INTERVAL_S
    done
}

# pack_image NAME ROOT ENTRYPOINT_JSON: prints an image archive with one layer.
pack_image() {
    local work
    work=$(mktemp -d -p "$dir")
    tar -c -f "$work/layer.tar" -C "$2" .
    jq -n --argjson entrypoint "$3" --arg layer "sha256:$(sha256sum <"$work/layer.tar" | cut -d' ' -f1)" \
        '{architecture: "amd64", os: "linux", config: {Env: ["PATH=/bin"], Entrypoint: $entrypoint},
          rootfs: {type: "layers", diff_ids: [$layer]}}' >"$work/config.json"
    jq -n --arg name "$1" '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' >"$work/manifest.json"
    tar -c -C "$work" manifest.json config.json layer.tar
    rm -r "$work" "$2"
}

host_ctr() { ctr --address "$dir/containerd.sock" --namespace k8s.io "$@"; }

version_of() { "$1" --version | cut -d' ' -f2; }

# chart_of COMMIT: prints the directory of that release's chart. The chart has a link to a file outside.
chart_of() {
    git -C "$repo" archive --prefix "$1/" "$1" deploy | tar -x -m -C "$dir" && echo "$dir/$1/deploy/helm/md99"
}

# tag_of COMMIT: the tag of that release's image. Its version would not do, because the program under test may have the same.
tag_of() { echo "release-$1"; }

# load_md99 PROGRAM TAG
load_md99() {
    host_ctr images import "$("$repo/deploy/build-image" --binary "$1" --name "localhost/md99:$2" --output "$dir/md99-image.tar")"
    rm "$dir/md99-image.tar"
}

# load_images ROOT [RELEASE...]: unpacks all images into a containerd's root, which an emulated guest would do slowly.
# tests/old-release must have built the releases, because the test has no network.
load_images() {
    local root=$dir/image-root name tag containerd release
    echo 'version = 2
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt"]' >"$dir/containerd.toml"
    containerd --config "$dir/containerd.toml" --root "$1" --state "$dir/containerd" --address "$dir/containerd.sock" \
        >"$dir/containerd.log" 2>&1 &
    containerd=$!
    await host_ctr version

    install -D -t "$root/bin" /bin/busybox
    for name in sh sleep dd nc stat expr tr; do ln -s busybox "$root/bin/$name"; done
    pack_image localhost/busybox:test "$root" '["sleep", "1000000"]' | host_ctr images import -
    for name in "${SIDECAR_NAMES[@]}"; do
        tag=$(sed -n "s/^ *$name: //p" "$repo/deploy/helm/md99/values.yaml")
        install -D -t "$root/bin" "$MD99_SIDECARS/$name"
        pack_image "registry.k8s.io/sig-storage/$name:$tag" "$root" "[\"$name\"]" | host_ctr images import -
    done
    for release in "${@:2}"; do load_md99 "$("$repo/tests/old-release" "$release")" "$(tag_of "$release")"; done
    load_md99 "$binary" "$(version_of "$binary")"
    host_ctr images tag "localhost/md99:$(version_of "$binary")" "${IMAGE_TAGS[@]/#/localhost/md99:}"
    kill "$containerd"
    wait "$containerd" || true
}

# add_workers IMAGES NAME...: each guest gets a disk with a worker's programs, and with that root of `load_images`.
add_workers() {
    local files=$dir/worker-files name number=0
    mkdir -p "$files"/{bin,cni}
    for name in "${WORKER_PROGRAMS[@]}"; do cp "$(command -v "$name")" "$files/bin"; done
    cp "${CNI_PLUGINS[@]}" "$files/cni"
    dpkg-deb --fsys-tarfile "$("$here/guest")/kernel.deb" | tar -x -O --wildcards '*/overlay.ko.xz' | xz -d >"$files/overlay.ko"
    cp -a "$1" "$files/containerd"
    mkfs.ext4 -q -E lazy_itable_init=0 -d "$files" "$dir/worker.img" 8G >/dev/null
    for name in "${@:2}"; do
        add_guest "$name" $((++number)) 3072 1
        cp --sparse=always "$dir/worker.img" "$dir/$name-worker.img"
        add_disk "$name" worker 8G
        ip route add "10.244.$number.0/24" via "$SUBNET.$number"
    done
    rm -r "$files" "$dir/worker.img"
}

control_plane_starts() {
    local token grace certificate=$dir/certs/apiserver.crt
    ip link set lo up
    ip address add $API_SERVER/32 dev br0
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >"$dir/tokens.csv"
    openssl genrsa -out "$dir/accounts.key" 2048
    etcd --data-dir "$dir/etcd" --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379 \
        --listen-peer-urls http://127.0.0.1:2380 >"$dir/etcd.log" 2>&1 &
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --bind-address $API_SERVER --secure-port 443 \
        --advertise-address "$SUBNET.254" --service-cluster-ip-range "${API_SERVER%.*}.0/24" --cert-dir "$dir/certs" \
        --token-auth-file "$dir/tokens.csv" --authorization-mode RBAC --allow-privileged \
        --service-account-issuer https://kubernetes.default.svc --service-account-key-file "$dir/accounts.key" \
        --service-account-signing-key-file "$dir/accounts.key" --kubelet-preferred-address-types InternalIP \
        >"$dir/apiserver.log" 2>&1 &
    await test -s "$dir/certs/apiserver.key"
    kubectl config set-cluster test --server https://$API_SERVER --certificate-authority "$certificate" --embed-certs
    kubectl config set-credentials admin --token "$token"
    kubectl config set-context test --cluster test --user admin
    kubectl config use-context test
    await kubectl get --raw /readyz
    grace=$(jq -n "$NODE_GRACE_S / ${CLOCK_RATE:-1} | round")s
    kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 --root-ca-file "$certificate" \
        --service-account-private-key-file "$dir/accounts.key" --flex-volume-plugin-dir "$dir/flex" \
        --node-monitor-grace-period "$grace" >"$dir/manager.log" 2>&1 &
    kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0 >"$dir/scheduler.log" 2>&1 &
}

is_ready() { [ "$(kubectl get node "$1" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}')" = True ]; }

worker_starts() {
    on "$1" 'cat >/etc/kubeconfig' <"$KUBECONFIG"
    inside "$1" kubernetes become_worker "$SUBNET" "${guest_number[$1]}" "${guest_number[@]}"
    await is_ready "$1"
    kubectl label node "$1" $GUEST_LABEL
}
