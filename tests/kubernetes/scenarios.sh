# shellcheck shell=bash disable=SC2154,SC2034 # run and release.sh share their variables with these functions.
# The scenarios. Those in one group share a cluster.

SCENARIOS=(
    storage_account_is_confined
    'advice_names_kubectl,all_addresses_change,lost_node_needs_one_replacement,observer_notices_forced_stops'
    'new_pool_path_is_on_the_host,reinstallation_takes_the_cluster_back'
    'default_pool_stops_short_of_eviction,state_of_another_cluster_is_left_alone'
    'taints_stop_no_member,failed_upgrade_is_explained_and_rolled_back'
    two_nodes_need_a_witness_for_a_drain
    'last_release_is_upgraded_and_rolled_back,rollout_ends_while_a_node_retires,stuck_manager_is_reported'
    'cluster_dns_resolves_only_receivers,pod_on_an_excluded_node_does_not_join'
    zone_labels_spread_replicas
    subchart_uses_the_storage_network
    every_node_is_replaced
    old_release_is_upgraded_and_rolled_back
    old_release_is_upgraded_by_apply
    random_with_helm
    random_with_apply
)
STATE=var/lib/md99/kubernetes
# 0.5.0, whose chart has no manager, so an upgrade must adopt its pods.
OLD_RELEASE=a50358f

random_with_helm() {
    three_members
    random_steps
}

random_with_apply() {
    method=apply
    members 4
    observe 2 3
    random_steps
}

# release_runs COMMIT: a new cluster with that release's chart and program, under the observer.
release_runs() {
    add_nodes n1 n2 n3
    expect_tag "$(tag_of "$1")"
    chart=$(chart_of "$1") deploy --set "image.tag=$(tag_of "$1")"
    settles
    observe 2 3
}

old_release_is_upgraded_and_rolled_back() {
    release_runs $OLD_RELEASE
    kubectl cordon n2
    one_at_a_time deploy_release
    uncordon_all
    say 'rolling back'
    one_at_a_time roll_back
    say 'upgrading with --force-replace'
    one_at_a_time deploy_release --force-replace --server-side=false
    rollout_ends
    cluster finish-upgrade
    drain_two_in_turn n1 n3
}

old_release_is_upgraded_by_apply() {
    method=apply
    release_runs $OLD_RELEASE
    one_at_a_time deploy_release
    rollout_ends
    drain_all_at_once n1 n2 n3
}

last_release_is_upgraded_and_rolled_back() {
    release_runs "$LAST_RELEASE"
    rollout_ends
    one_at_a_time upgrade_to_its_end --values "$(chart_of "$LAST_RELEASE")/values.yaml"
    kubectl get validatingadmissionpolicy md99-md99-storage
    one_at_a_time roll_back
    rollout_ends
    # The next scenarios in this cluster need the program under test.
    one_at_a_time upgrade_to_its_end
    cluster finish-upgrade
}

# The cluster's DNS is absent until the members have restarted with it.
cluster_dns_resolves_only_receivers() {
    three_members
    one_at_a_time upgrade_to_its_end --set storage.clusterDns=true
    cluster add-notifier hook --webhook http://hook.default.svc:8080
    ! cluster test-notifier hook || die 'the name was resolved without DNS'
    setsid --fork "$here/service" "$CLUSTER_DNS" hook.default.svc.cluster.local 8080 >"$dir/service.log" 2>&1 </dev/null
    await cluster test-notifier hook
    grep POST "$dir/service.log"
    cluster remove-notifier hook
}

is_stuck() { status_has 'any(.findings[]; .cause | test("manager .* is stuck.*exceeded quota"))'; }

recreate_against_a_quota() {
    in_md99 create quota none --hard pods=0
    await in_md99 get quota none -o 'jsonpath={.status.hard.pods}' --allow-missing-template-keys=false
    in_md99 delete pod --selector md99.io/member=n1
    await is_stuck
    await has_warning_of_any_node Md99ManagerStuck 'exceeded quota'
    in_md99 delete quota none
}

has_warning_of_any_node() { kubectl get events --field-selector "type=Warning,reason=$1" | grep "$2"; }

stuck_manager_is_reported() {
    three_members
    one_at_a_time recreate_against_a_quota
}

# The policy cannot see a node's taints, so a storage pod's token can place the chart's pod anywhere.
pod_on_an_excluded_node_does_not_join() {
    three_members
    add_node n9 --register-with-taints node-role.kubernetes.io/control-plane:NoSchedule
    await is_ready n9
    # The manager would delete a pod that has its labels.
    pod_like md99-storage '.spec.nodeName = "n9" | .metadata.labels = {}' | in_md99 create -f -
    await has_event n9 'exclude node n9'
    [ -z "$(ls -A "$(root_of n9)/$STATE")" ] || die 'the excluded node has state'
    in_md99 delete pod md99-storage-new
    delete_node n9
    settles
}

has_event() { kubectl get events --field-selector "involvedObject.name=$1" | grep "$2"; }

manager_runs_on() { in_md99 get pods --selector md99.io/role=manager -o json | jq -e "any(.items[]; .spec.nodeName == \"$1\")"; }
manager_has_left() { ! manager_runs_on "$1"; }

# The manager pod runs on the node that retires, and loses its host's identity.
rollout_ends_while_a_node_retires() {
    three_members
    add_nodes n8
    settles
    kubectl cordon n1 n2 n3
    in_md99 delete pod --selector md99.io/role=manager
    await manager_runs_on n8
    uncordon_all
    cluster drain-node n8
    kubectl label node n8 md99.io/storage=false
    in_md99 delete pod --selector md99.io/member=n8
    rm -r "$(root_of n8)/${STATE:?}"/*
    await manager_has_left n8
    upgrade
    rollout_ends
    cluster remove-node n8
    cluster remove-gateway n8
    delete_node n8
    settles
    keeps_writing
}

# Nothing waits for md99 between two nodes, except the drain.
every_node_is_replaced() {
    local node
    three_members
    for node in $(nodes); do
        say "replacing $node"
        add_next_node
        drain "$node"
        delete_node "$node"
    done
    settles
    keeps_writing
    status_has '([.members[].name] | sort) == ([.gateways[].name] | sort)' || die 'a gateway is left'
}

has_no_scheduled_manager() { ! in_md99 get pods --selector md99.io/role=manager -o json | jq -e 'any(.items[]; .spec.nodeName)'; }

# Kubernetes deletes the pods that do not tolerate the taint, such as the manager pod, without asking their budgets.
taint_all() {
    kubectl taint nodes --all example.com/retired=true:NoExecute
    await has_no_scheduled_manager
    all_run || die 'the taint has stopped a member'
    in_md99 delete pod --selector md99.io/member=n1
    settles
    kubectl taint nodes --all example.com/retired-
}

taints_stop_no_member() {
    three_members
    one_at_a_time taint_all
}

lacks_an_image() { member_pods 'any(.status.containerStatuses[]?.state.waiting.reason == "ErrImageNeverPull")' >/dev/null; }
has_no_ready_manager() { [ -z "$(in_md99 get deployment md99-storage -o 'jsonpath={.status.readyReplicas}')" ]; }
has_held_stop() { kubectl get events --field-selector reason=Md99StopHeld | grep "$1"; }

# Kubernetes evicts no pod that two budgets select.
upgrade_to_a_missing_image() {
    in_md99 create poddisruptionbudget other --selector md99.io/role=storage --min-available 1
    expect_tag missing
    deploy --set image.tag=missing,image.pullPolicy=Never
    await has_held_stop 'more than one PodDisruptionBudget'
    in_md99 delete poddisruptionbudget other
    await lacks_an_image
    await has_no_ready_manager
    roll_back
    rollout_ends
    all_run || die 'the rollback has ended before every member was back'
}

failed_upgrade_is_explained_and_rolled_back() {
    three_members
    rollout_ends
    one_at_a_time upgrade_to_a_missing_image
}

advice_names_kubectl() {
    local advice
    three_members
    drain n3
    # The manager replaces the evicted pod in its next round.
    await member_pods 'any(.status.phase == "Pending")'
    await status_has '.why | any(contains("kubectl"))'
    cluster status >"$dir/status" || true
    ! grep -E 'systemctl|journalctl' "$dir/status" || die 'the advice names systemd'
    read -ra advice < <(grep -o 'kubectl[^`]*' "$dir/status")
    "${advice[@]}" | grep '^Name: .*n3' || die "${advice[*]} does not show the pod"
    uncordon_all
    settles
}

# outage COMMAND...: the test itself stops every member, so the observer does not judge the stops.
outage() {
    touch "$dir/outage"
    "$@"
    settles
    rm "$dir/outage"
    keeps_writing
}

# reboot_all OFFSET: adds the offset to every host number.
reboot_all() {
    local all node
    all=$(nodes)
    for node in $all; do kill_node "$node"; done
    for node in $all; do
        echo $((${node#n} + $1)) >"$dir/nodes/$node/number"
        start_node "$node"
    done
}

all_addresses_change() {
    three_members
    outage reboot_all 100
}

# An autoscaler adds a node for each pending pod that a new node could run.
feeds_no_autoscaler() {
    member_pods 'all(.spec.nodeName or (.spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution |
        .nodeSelectorTerms | all(any(.matchFields[]?; .key == "metadata.name" and .operator == "In"))))' >/dev/null ||
        die 'a pending pod fits any new node'
}

is_settled_without_autoscaler() { feeds_no_autoscaler && is_settled; }

lost_node_needs_one_replacement() {
    three_members
    delete_node n1
    keeps_writing
    add_next_node
    await is_settled_without_autoscaler
    keeps_writing
}

has_no_members() { member_pods 'length == 0' >/dev/null; }

uninstall() {
    helm uninstall md99 --namespace md99
    await has_no_members
}

reinstall() {
    uninstall
    deploy_release
}

reinstallation_takes_the_cluster_back() {
    three_members
    outage reinstall
}

# holders VOLUME: the nodes whose disks have records of the volume.
holders() { "$here/observer" holders "$dir" "$1"; }

# A check that cannot fail would prove nothing.
observer_notices_forced_stops() {
    local node
    three_members
    for node in $(holders copies-2); do kill_node "$node"; done
    await grep 'quorum' "$dir/violations"
    await grep 'copy of copies-2' "$dir/violations"
    ! grep 'copy of copies-3' "$dir/violations" || die 'the third copy was overlooked'
    touch "$dir/outage"
    rm "$dir/violations"
}

has_no_data_in_containers() {
    [ -z "$(find "$top"/memory/nodes/*/containerd -name '*.replica' | tee /dev/stderr)" ] || die 'a container holds replicas'
}

new_pool_path_is_on_the_host() {
    members 3
    upgrade --set 'storage.pools={/mnt/disk/md99}'
    settles
    await status_has '.pools | length == 6'
    ! cluster add-pool n1 /tmp || die 'a directory of the container became a pool'
    observe 2 3
    cluster create-volume wide --size 16M --stripes 2 --no-export
    ls "$(root_of n1)"/{mnt/disk/md99,var/lib/md99/pool}/*.replica
    has_no_data_in_containers
    outage reboot_all 0
    has_no_data_in_containers
}

free_mib() { df --output=avail -BM "$(root_of n1)" | tail -n 1 | tr -dc 0-9; }

# The kubelet evicts pods below 10 % of free space.
default_pool_stops_short_of_eviction() {
    local size_mib
    members 1
    size_mib=$(df --output=size -BM "$(root_of n1)" | tail -n 1 | tr -dc 0-9)
    ! cluster create-volume large --size $(($(free_mib) - size_mib * 9 / 100))M --replicas 1 2>"$dir/refusal" ||
        die 'a volume may fill the root disk beyond the eviction threshold'
    grep -iE 'room|space|capacity' "$dir/refusal"
    cluster create-volume half --size $((size_mib / 2))M --replicas 1
    cluster delete-volume half --yes
}

checksum_of_state() { find "$(root_of "$1")/$STATE" -type f -exec sha256sum {} + | sort | sha256sum; }
has_warning() { kubectl get events -A --field-selector "involvedObject.name=$1,type=Warning,reason=$2" | grep "$3"; }

state_of_another_cluster_is_left_alone() {
    local before
    [ -e "$dir/tag" ] || members 1
    uninstall
    kubectl delete namespace md99
    delete_node n1
    before=$(checksum_of_state n1)
    add_nodes n2 n3 n4
    deploy_release
    settles
    observe 2 3
    start_node n1
    await has_warning n1 Md99StorageWaiting 'member of cluster.*empty storage.stateDir'
    drain n2
    ! drain n3 "$ATTEMPT_S" || die 'a second member was evicted'
    keeps_writing
    member_pods 'map(select(.spec.nodeName == "n1") | is_ready) == [false]' || die 'the foreign pod is ready'
    [ "$(checksum_of_state n1)" = "$before" ] || die 'the foreign state has changed'
}

two_nodes_need_a_witness_for_a_drain() {
    local node
    members 2
    observe 2
    for node in n1 n2; do
        drain "$node" "$ATTEMPT_S" || true
        keeps_writing
        uncordon_all
        settles
    done
    add_node n3 --register-with-taints node-role.kubernetes.io/control-plane:NoSchedule
    settles
    status_has '[.members[] | select(.role == "witness")] | length == 1' || die 'there is no witness'
    for node in n1 n2 n3; do
        drain "$node"
        keeps_writing
        uncordon_all
    done
    settles
}

# Without zones, the first volume would be on the nodes with the most space.
zone_labels_spread_replicas() {
    local zone=--node-labels=topology.kubernetes.io/zone
    add_node n1 $zone=a
    add_node n2 $zone=a
    add_node n3 $zone=b
    ROOT_DISK_SIZE=4G add_node n4 $zone=c
    deploy_release
    settles
    observe 3
    [[ $(holders copies-3) = n[12]' n3 n4' ]] || die "the replicas are on $(holders copies-3)"
}

subchart_uses_the_storage_network() {
    local parent=$dir/parent portal_subnet=$SECOND_SUBNET index
    mkdir -p "$parent/charts"
    cp -rL "$chart" "$parent/charts"
    echo '{apiVersion: v2, name: parent, version: 1.0.0, dependencies: [{name: md99, version: "*", condition: md99.enabled}]}' \
        >"$parent/Chart.yaml"
    for ((index = 1; index < ${#values[@]}; index += 2)); do values[index]=md99.${values[index]}; done
    add_nodes n1 n2 n3
    expect_tag "$(version_of "$binary")"
    chart=$parent
    deploy --set md99.enabled=true --set "md99.storage.network=$SECOND_SUBNET.0/24"
    settles
    await uses_subnet "$SECOND_SUBNET"
    observe 2 3
    one_at_a_time move_to_the_first_interface
}

uses_subnet() { status_has "[.members[] | .control_addr, .data_addr] + [.gateways[].portal] | all(startswith(\"$1.\"))"; }

move_to_the_first_interface() {
    deploy --set md99.storage.network=eth0
    await uses_subnet "$SUBNET"
    echo "$SUBNET" >"$dir/subnet"
}
