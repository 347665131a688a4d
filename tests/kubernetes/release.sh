# shellcheck shell=bash disable=SC2154 # run sets here, repo, dir and binary.
# Installs and changes the chart, and checks its members and volumes. $dir/tag has the image tag that they should run.

QEMU_INITIATOR=iqn.2008-11.org.linux-kvm

chart=$repo/deploy/helm/md99
# `helm`, or `apply` for `helm template | kubectl apply`.
method=helm
# A short pause between pods leaves safety to md99's own checks. The driver's pods fit no node, for lack of sidecars.
values=(--set storage.enabled=true --set storage.minReadySeconds=2
    --set-json 'storage.env=[{"name": "MD99_NO_BUSY_POLL", "value": "true"}]'
    --set controller.nodeSelector.sidecars=present --set node.nodeSelector.sidecars=present)

in_md99() { kubectl --namespace md99 "$@"; }

# deploy [HELM_OPTION...]: installs or upgrades.
deploy() {
    if [ "$method" = helm ]; then
        helm upgrade --install md99 "$chart" --namespace md99 --create-namespace --hide-notes "${values[@]}" "$@"
    else
        kubectl get namespace md99 || kubectl create namespace md99
        helm template md99 "$chart" --namespace md99 "${values[@]}" "$@" | in_md99 "${verb-apply}" -f -
    fi
}

expect_tag() {
    [ ! -e "$dir/tag" ] || mv "$dir/tag" "$dir/previous-tag"
    echo "$1" >"$dir/tag"
}

# Deploys the chart with its default image.
deploy_release() {
    expect_tag "$(sed -n 's/^appVersion: //p' "$chart/Chart.yaml")"
    deploy "$@"
}

# Deploys the chart with another tag of the image, which restarts every member.
upgrade() {
    local tag=${IMAGE_TAGS[0]}
    [ "$(<"$dir/tag")" != "$tag" ] || tag=${IMAGE_TAGS[1]}
    expect_tag "$tag"
    deploy --set "image.tag=$tag" "$@"
}

roll_back() {
    expect_tag "$(<"$dir/previous-tag")"
    if [ "$method" = helm ]; then helm rollback md99 --namespace md99; else deploy --set "image.tag=$(<"$dir/tag")"; fi
}

# member_pods FILTER [JQ_OPTION...]: applies the filter to the list of the members' pods.
member_pods() {
    kubectl get --raw /api/v1/namespaces/md99/pods | jq -er "${@:2}" '
        def is_ready: .metadata.deletionTimestamp == null and any(.status.conditions[]?; .type == "Ready" and .status == "True");
        [.items[] | select(.spec.containers[0].args[0] == "kubernetes-storage")] | '"$1"
}

pod_on() { member_pods ".[] | select(.spec.nodeName == \"$1\") | .metadata.name"; }

# cluster ARGUMENT...: runs the command in a storage pod, preferably a ready one.
cluster() {
    local pod
    # shellcheck disable=SC2016 # jq expands it.
    pod=$(member_pods 'map(select(.status.phase == "Running" and .metadata.labels["md99.io/role"] != "witness" and
        (.spec.nodeName | IN($on | splits("\n"))))) | min_by(is_ready | not).metadata.name' --arg on "$(nodes)")
    in_md99 exec "$pod" -- cluster "$@"
}

status_has() { { cluster status --json || true; } | jq -en "input | $1" >/dev/null; }

# Each node has a ready member with the expected image, and no other member's pod exists.
all_run() {
    member_pods "length == $(nodes | wc -l) and all(is_ready and .spec.containers[0].image == \"localhost/md99:$(<"$dir/tag")\")" \
        >/dev/null
}

is_unharmed() { [ ! -s "$dir/violations" ] || die "$(<"$dir/violations")"; }

is_settled() { is_unharmed && all_run && status_has ".health == \"HEALTHY\" and (.members | length) == $(nodes | wc -l)"; }
settles() { await is_settled; }

rollout_ends() { in_md99 rollout status deployment/md99-storage --timeout "${AWAIT_TIMEOUT_S}s"; }

# observe REPLICAS...: creates the volume copies-N for each number, and starts the observer.
observe() {
    local replicas
    mkdir "$dir/acknowledged"
    for replicas; do
        cluster create-volume "copies-$replicas" --size 32M --stripes 1 --replicas "$replicas" --require-all-replicas --ha
        cluster allow-initiator "copies-$replicas" $QEMU_INITIATOR
        touch "$dir/acknowledged/copies-$replicas"
    done
    echo "${portal_subnet-$SUBNET}" >"$dir/subnet"
    setsid --fork "$here/observer" watch "$dir" >"$dir/observer.log" 2>&1 </dev/null
    keeps_writing
}

# Every volume takes new writes, and holds all that it has acknowledged.
keeps_writing() {
    is_unharmed
    "$here/observer" verify "$dir"
    is_unharmed
}

# one_at_a_time COMMAND...: the observer also reports if two members are stopped at once.
one_at_a_time() {
    echo $(($(nodes | wc -l) - 1)) >"$dir/fewest-members"
    "$@"
    settles
    rm "$dir/fewest-members"
    keeps_writing
}

# members COUNT [HELM_OPTION...]: a new cluster without volumes.
members() {
    local names
    mapfile -t names < <(seq -f n%g "$1")
    add_nodes "${names[@]}"
    deploy_release "${@:2}"
    settles
}

# A cluster under the observer, unless an earlier scenario has left one.
three_members() {
    [ ! -e "$dir/tag" ] || return 0
    members 3
    observe 2 3
}
