# shellcheck shell=bash disable=SC2154 # lib.sh sets dir, repo and test_name.
# The chart with its CSI driver, and a pod that writes to two claims, for tests/vm/kubernetes and kubernetes-upgrade.

RECEIPT_PORT=9000
# An upgrade restarts three members and three manager pods, one at a time.
ROLLOUT_TIMEOUT_S=3600
CHART=$repo/deploy/helm/md99
# Helm's options that place the pods, if a test needs any.
PLACEMENT=()

in_md99() { kubectl --namespace md99 "$@"; }
figure() { echo "$test_name: $*" | tee -a "$dir/figures"; }

# deploy install|upgrade CHART [HELM_OPTION...]: the last release has all of these values.
# The daemons need most of an emulated CPU, and busy-polling would take it from each other.
deploy() {
    helm "$1" md99 "$2" --namespace md99 --create-namespace --set storage.enabled=true \
        --set storageClasses.encrypted.encryptionSecret=key --set storage.resources.requests.cpu=600m \
        --set-json 'storage.env=[{"name": "MD99_NO_BUSY_POLL", "value": "true"}]' "${PLACEMENT[@]}" "${@:3}"
}

# deploy_last_release install|upgrade [HELM_OPTION...]
deploy_last_release() { deploy "$1" "$(chart_of "$LAST_RELEASE")" --set "image.tag=$(tag_of "$LAST_RELEASE")" "${@:2}"; }

# Every rollout has ended, and three ready members run the image of the storage Deployment.
all_are_ready() {
    in_md99 get deployments,daemonsets,pods -o json | jq -e '.items | map(select(.kind != "Pod")) as $sets |
        ($sets[] | select(.metadata.name == "md99-storage").spec.template.spec.containers[0].image) as $image |
        ($sets | length == 3 and all(.status.observedGeneration == .metadata.generation and (.status |
            [.replicas // .desiredNumberScheduled, .updatedReplicas // .updatedNumberScheduled,
             .availableReplicas // .numberAvailable] | .[0] > 0 and (unique | length == 1)))) and
        (map(select(.spec.containers[0].args[0] == "kubernetes-storage")) | length == 3 and
            all(.spec.containers[0].image == $image and .metadata.deletionTimestamp == null and
                any(.status.conditions[]?; .type == "Ready" and .status == "True")))'
}

cluster() { in_md99 exec deployment/md99-storage -- cluster "$@"; }
status_has() { { cluster status --json || true; } | jq -en "input | $1"; }
is_healthy() { status_has '.health == "HEALTHY"'; }
is_bound() { [ "$(kubectl get pvc "$1" -o 'jsonpath={.status.phase}')" = Bound ]; }

# A storage pod is ready only while its replicas are in sync. Polling `cluster status` would overload the guests.
settles() { AWAIT_TIMEOUT_S=$ROLLOUT_TIMEOUT_S AWAIT_INTERVAL_S=5 await all_are_ready; }

# Saves the objects and the pods' logs, which end with the control plane.
save_state() {
    local pod
    timeout 60 kubectl get nodes,pods,pdb,deployments,pvc,volumeattachments,events --all-namespaces -o wide --show-labels
    for pod in $(timeout 60 kubectl --namespace md99 get pods -o name); do
        timeout 60 kubectl --namespace md99 logs "$pod" --all-containers --prefix --tail 500
    done
    timeout 120 kubectl --namespace md99 exec deployment/md99-storage -- cluster status
} >"$dir/state.log" 2>&1

# [MODE=ACCESS_MODE] claim NAME [CLASS]
claim() {
    kubectl apply -f - <<EOF
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: $1}
spec: {accessModes: [${MODE-ReadWriteOnce}], resources: {requests: {storage: 64Mi}}${2:+, storageClassName: $2}}
EOF
}

encrypted_claim_binds() {
    in_md99 create secret generic key --from-literal "encryptionKey=$(openssl rand -hex 32)"
    claim encrypted encrypted
    await is_bound encrypted
}

old_release_is_installed() {
    deploy_last_release install
    settles
    claim plain
    await is_bound plain
    encrypted_claim_binds
}

# The writer appends block N, which holds "N POD NODE", to both claims. When that is durable, it sends the same line here.
# A writer that has lost a block writes it again under another pod's name.
writer_starts() {
    touch "$dir/receipts"
    socat -u "TCP-LISTEN:$RECEIPT_PORT,bind=$SUBNET.254,fork" "OPEN:$dir/receipts,creat,append" &
    kubectl apply -f - <<EOF
apiVersion: apps/v1
kind: Deployment
metadata: {name: writer}
spec:
  selector: {matchLabels: {app: writer}}
  template:
    metadata: {labels: {app: writer}}
    spec:
      nodeSelector: {${GUEST_LABEL/=/: }}
      terminationGracePeriodSeconds: 1
      volumes:
        - {name: plain, persistentVolumeClaim: {claimName: plain}}
        - {name: encrypted, persistentVolumeClaim: {claimName: encrypted}}
      containers:
        - name: writer
          image: localhost/busybox:test
          env: [{name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]
          volumeMounts: [{name: plain, mountPath: /plain}, {name: encrypted, mountPath: /encrypted}]
          command:
            - sh
            - -ec
            - |
              next=\$(expr "\$(stat -c %s /encrypted/log || echo 0)" / 4096 || true)
              while sleep 1; do
                for file in /plain/log /encrypted/log; do
                  echo \$next \$HOSTNAME \$NODE | dd of=\$file bs=4096 seek=\$next conv=notrunc,sync,fsync status=none
                done
                echo \$next \$HOSTNAME \$NODE
                next=\$(expr \$next + 1)
              done | nc $SUBNET.254 $RECEIPT_PORT
EOF
    keeps_writing
    settles
}

receipts() { wc -l <"$dir/receipts"; }
has_receipts() { [ "$(receipts)" -ge "$1" ]; }
writers_pod() { tail -n 1 "$dir/receipts" | cut -d' ' -f2; }

# The writer makes progress without having failed, and both claims hold every acknowledged block.
keeps_writing() {
    local claim
    await has_receipts $(($(receipts) + 3))
    sort "$dir/receipts" >"$dir/acknowledged"
    for claim in plain encrypted; do
        # `kubectl exec` can silently lose the end of a large output, so the pod removes the padding.
        kubectl exec "$(writers_pod)" -- sh -c "dd if=/$claim/log bs=1M iflag=direct status=none | tr -d '\\000'; echo end" |
            sort >"$dir/stored"
        grep -qx end "$dir/stored" || die 'kubectl exec lost some of its output'
        [ -z "$(comm -23 "$dir/acknowledged" "$dir/stored" | tee -a /dev/stderr)" ] || die "$claim has lost these writes"
    done
    [ "$(kubectl get pod "$(writers_pod)" -o 'jsonpath={.status.containerStatuses[0].restartCount}')" = 0 ] ||
        die 'the writer has failed'
}

# same_writer_outlasts COMMAND...
same_writer_outlasts() {
    local pod
    pod=$(writers_pod)
    "$@"
    settles
    keeps_writing
    [ "$(writers_pod)" = "$pod" ] || die 'the writer was replaced'
}

# The file has every value of the last release, with its default.
upgrade_with_released_values() { deploy upgrade "$CHART" --values "$(chart_of "$LAST_RELEASE")/values.yaml"; }

finish_upgrade() {
    cluster finish-upgrade
    await status_has '[.members[].supported_level] - [.feature_level] == []'
}

check_programs() {
    local program
    [ -d "${MD99_SIDECARS-}" ] || die 'set MD99_SIDECARS; see --help'
    for program in kube-{apiserver,controller-manager,scheduler} kubectl etcd helm curl jq openssl socat \
        /bin/busybox "${WORKER_PROGRAMS[@]}" "${CNI_PLUGINS[@]}" "${SIDECAR_NAMES[@]/#/$MD99_SIDECARS/}"; do
        command -v "$program" >/dev/null || die "$program is missing; see --help"
    done
}
