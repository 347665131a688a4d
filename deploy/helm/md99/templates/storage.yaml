{{- if include "md99.storage" . }}
{{- $storage := .Values.storage }}
{{- $_ := $storage.ports | required "the defaults of `storage` are missing; upgrade with --reset-then-reuse-values" }}
{{- $storagePod := include "md99.memberPod" (list . "storage") }}
{{- $witnessPod := include "md99.memberPod" (list . "witness") }}
{{- $checksum := print $storagePod $witnessPod | sha256sum | trunc 16 | quote }}
# Helm changes only these templates, and never a member's pod. See docs/design/kubernetes.md.
apiVersion: v1
kind: PodTemplate
metadata:
  {{- include "md99.metadata" (list . "storage") | nindent 2 }}
  annotations:
    md99.io/checksum: {{ $checksum }}
    md99.io/min-ready-seconds: {{ quote $storage.minReadySeconds }}
template: {{- nindent 2 $storagePod }}
---
apiVersion: v1
kind: PodTemplate
metadata:
  {{- include "md99.metadata" (list . "storage-witness") | nindent 2 }}
  annotations:
    md99.io/checksum: {{ $checksum }}
    md99.io/enabled: {{ ne (toString ($storage.witness).enabled) "false" | quote }}
template: {{- nindent 2 $witnessPod }}
---
# The manager pods hold no member. The selector also matches the storage pods, so `kubectl exec` may use either.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "md99.metadata" (list . "storage") | nindent 2 }}
spec:
  {{- /* In 0.5.0 these pods were the members, so neither the count nor the strategy may stop any before their adoption.
  An apply keeps the count. Only --force-replace needs the lookup. */}}
  {{- $live := lookup "apps/v1" "Deployment" .Release.Namespace (print .Release.Name "-storage") }}
  {{- if gt (int ($live.spec).replicas) 1 }}
  replicas: {{ $live.spec.replicas }}
  {{- end }}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 1, maxUnavailable: 0}}
  # A manager pod becomes ready only after every member's update and resync.
  progressDeadlineSeconds: 86400
  selector:
    matchLabels:
      {{- include "md99.selector" . | nindent 6 }}
      app.kubernetes.io/component: storage
  template:
    metadata:
      labels:
        {{- include "md99.selector" . | nindent 8 }}
        app.kubernetes.io/component: storage
        md99.io/role: manager
        md99.io/stop: free
      annotations:
        md99.io/checksum: {{ $checksum }}
        cluster-autoscaler.kubernetes.io/safe-to-evict: "true"
    spec:
      {{- include "md99.storageSpec" (list . $storage) | nindent 6 }}
      # It runs beside a storage pod, whose admin identity and dashboard it uses.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: md99.io/storage, operator: NotIn, values: ["false"]}]
      containers:
        - {{ include "md99.storageContainer" (list . "kubernetes-manager" $storage.stateDir) | indent 10 | trim }}
            - --ready-file=/run/manager/ready
          readinessProbe:
            exec: {command: [cluster, kubernetes-manager-probe, /run/manager/ready]}
            periodSeconds: 10
            # A busy host is slow to start the process.
            timeoutSeconds: 60
            failureThreshold: 2
          resources: {requests: {cpu: 50m, memory: 32Mi}}
          volumeMounts:
            - {name: state, mountPath: {{ quote $storage.stateDir }}}
            - {name: run, mountPath: /run/md99}
      volumes:
        - {name: state, hostPath: {path: {{ quote $storage.stateDir }}, type: DirectoryOrCreate}}
        - {name: run, hostPath: {path: /run/md99, type: DirectoryOrCreate}}
---
# It holds the pods of 0.5.0 until the manager has put them under its own budgets.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "md99.metadata" (list . "storage") | nindent 2 }}
spec:
  maxUnavailable: 0
  selector:
    matchLabels:
      {{- include "md99.selector" . | nindent 6 }}
      app.kubernetes.io/component: storage
    matchExpressions: [{key: md99.io/stop, operator: DoesNotExist}]
{{- end }}
