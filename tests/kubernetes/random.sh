# shellcheck shell=bash disable=SC2154 # run sets dir, seed and steps.
# Random administration. The seed decides the steps, their nodes and their pauses, but not Kubernetes' timing. A drain does
# not wait for the resync that follows it, so the next step meets stale replicas.

STEPS=(drain_two_in_turn drain_all_at_once upgrade_with_a_cordon upgrade_during_a_drain roll_back_midway force_replace
    replace_after_a_surge replace_without_a_surge)
# How long a drain tries if Kubernetes may refuse it.
ATTEMPT_S=12

# shuffle WORD...: sets `shuffled`. A subshell would not advance $RANDOM.
shuffle() {
    local word at
    shuffled=()
    for word; do
        at=$((RANDOM % (${#shuffled[@]} + 1)))
        shuffled=("${shuffled[@]:0:at}" "$word" "${shuffled[@]:at}")
    done
}

# Each step takes all nodes, in a random order.

drain_two_in_turn() {
    drain "$1"
    drain "$2" $ATTEMPT_S || true
    keeps_writing
    kill_node "$1"
    start_node "$1"
    kubectl uncordon "$1"
    drain "$2"
    keeps_writing
    uncordon_all
}

drain_all_at_once() {
    local node drains=()
    for node; do
        drain "$node" $((3 * ATTEMPT_S)) &
        drains+=($!)
    done
    wait "${drains[@]}" || true
    keeps_writing
    uncordon_all
}

upgrade_with_a_cordon() {
    settles
    kubectl cordon "$1"
    one_at_a_time upgrade_to_its_end
    uncordon_all
}

upgrade_to_its_end() {
    upgrade "$@"
    rollout_ends
    all_run || die 'the rollout has ended before every member was updated'
}

upgrade_during_a_drain() {
    upgrade
    sleep $((RANDOM % 10))
    drain "$1"
    keeps_writing
    uncordon_all
    one_at_a_time rollout_ends
}

roll_back_midway() { one_at_a_time upgrade_and_roll_back $((RANDOM % 50)); }

upgrade_and_roll_back() {
    upgrade
    sleep "$1"
    roll_back
    rollout_ends
}

# Without Helm, this is what Argo CD's option Replace does.
force_replace() {
    if [ "$method" = helm ]; then
        one_at_a_time upgrade --force-replace --server-side=false
    else
        verb=replace one_at_a_time upgrade
    fi
}

add_next_node() { add_nodes "n$(($(find "$dir/nodes" -mindepth 1 -maxdepth 1 | wc -l) + 1))"; }

# A managed cluster waits only for the new Node and for the drain.
replace_after_a_surge() {
    add_next_node
    drain "$1"
    delete_node "$1"
    keeps_writing
    settles
}

replace_without_a_surge() {
    drain "$1"
    delete_node "$1"
    keeps_writing
    add_next_node
    settles
}

random_steps() {
    local step order names
    RANDOM=$seed
    for ((step = 0; step < steps; step++)); do
        if ((step % ${#STEPS[@]} == 0)); then
            shuffle "${STEPS[@]}"
            order=("${shuffled[@]}")
        fi
        mapfile -t names < <(nodes)
        shuffle "${names[@]}"
        say "step $step: ${order[step % ${#STEPS[@]}]} ${shuffled[*]}"
        "${order[step % ${#STEPS[@]}]}" "${shuffled[@]}"
    done
    settles
    keeps_writing
}
