{{- if include "md99.storage" . }}
{{- $storage := .Values.storage }}
{{- $ports := $storage.ports | required "the defaults of `storage` are missing; upgrade with --reset-then-reuse-values" }}
{{- $directories := list }}
{{- range $storage.pools }}
{{- if hasPrefix "/dev/" . }}{{ fail (printf "storage.pools: %s is a device; run vgcreate, and give lvm:VG" .) }}{{ end }}
{{- if hasPrefix "/" . }}{{ $directories = append $directories . }}{{ end }}
{{- end }}
{{- $lvm := lt (len $directories) (len $storage.pools) }}
# `kubectl drain` would ignore a DaemonSet and its disruption budget. A StatefulSet would update a pod while an earlier
# one is down.
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "md99.metadata" (list . "storage") | nindent 2 }}
spec:
  # There is no `replicas`, because the pods set it to the number of storage nodes.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  minReadySeconds: {{ $storage.minReadySeconds }}
  # A pod becomes ready only after its resync.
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
      {{- with $storage.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ .Release.Name }}-storage
      enableServiceLinks: false
      hostNetwork: true
      # The pod loads nvme-tcp with the host's modprobe.
      hostPID: true
      terminationGracePeriodSeconds: 120
      priorityClassName: {{ quote $storage.priorityClassName }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{ toJson . }}
      {{- end }}
      nodeSelector: {{ $storage.nodeSelector | default dict | toJson }}
      # The pods count the nodes by the node selector, this label and the tolerations.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: md99.io/storage, operator: NotIn, values: ["false"]}]
      tolerations:
        # The data cannot move, so the pod waits on a lost node until that returns.
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute}
        - {key: node.kubernetes.io/out-of-service, operator: Exists}
        - {key: {{ .Values.driverName }}/fenced, operator: Exists}
        - {key: node.kubernetes.io/network-unavailable, operator: Exists}
        - {key: node.kubernetes.io/disk-pressure, operator: Exists}
        - {key: node.kubernetes.io/memory-pressure, operator: Exists}
        - {key: node.kubernetes.io/pid-pressure, operator: Exists}
        {{- range $storage.tolerations }}
        - {{ toJson . }}
        {{- end }}
      containers:
        - name: storage
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          terminationMessagePolicy: FallbackToLogsOnError
          args:
            - kubernetes-storage
            - --node=$(NODE_NAME)
            - --address=$(HOST_IP)
            - --deployment={{ .Release.Name }}-storage
            - --driver-name={{ .Values.driverName }}
            - {{ print "--dir=" $storage.stateDir | quote }}
            {{- range $storage.pools }}
            - {{ print "--pool=" . | quote }}
            {{- end }}
            - --port={{ $ports.node }}
            - --portal-port={{ $ports.iscsi }}
            - --api-port={{ $ports.api }}
            - --metrics-port={{ $ports.metrics }}
            - --probe-port={{ $ports.probe }}
            - --check-nvme
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
            # For `kubectl exec`.
            - {name: MD99_CONFIG, value: {{ print $storage.stateDir "/cluster.toml" | quote }}}
            {{- if $lvm }}
            # LVM creates the device nodes itself, because it cannot wait for the host's udev.
            - {name: DM_DISABLE_UDEV, value: "1"}
            {{- end }}
            {{- with include "md99.kubernetesApi" . }}{{ nindent 12 . }}{{ end }}
            {{- range $storage.env }}
            - {{ toJson . }}
            {{- end }}
          # These are ports of the host, so the scheduler puts at most one pod on a node, even while one terminates.
          ports:
            - {name: control, containerPort: {{ $ports.node }}}
            - {name: dashboard, containerPort: {{ $ports.api }}}
            - {name: node-metrics, containerPort: {{ $ports.metrics }}}
            - {name: gateway-metrics, containerPort: {{ add1 $ports.metrics }}}
            - {name: probe, containerPort: {{ $ports.probe }}}
          # There is no liveness probe. The pod restarts a daemon that exits, and a slow daemon must not be killed.
          readinessProbe:
            httpGet: {path: /ready, port: probe}
            periodSeconds: 5
            timeoutSeconds: 10
            successThreshold: 2
            failureThreshold: 3
          # The daemons use io_uring, PR_SET_IO_FLUSHER and the host's disks.
          securityContext: {privileged: true}
          resources: {{- toYaml $storage.resources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: {{ quote $storage.stateDir }}}
            - {name: run, mountPath: /run/md99}
            - {name: dev, mountPath: /dev}
            {{- range $index, $path := $directories }}
            - {name: pool-{{ $index }}, mountPath: {{ quote $path }}}
            {{- end }}
            {{- if $lvm }}
            - {name: lvm-locks, mountPath: /run/lock/lvm}
            {{- end }}
      volumes:
        - {name: state, hostPath: {path: {{ quote $storage.stateDir }}, type: DirectoryOrCreate}}
        # It lasts until a reboot, and so tells a new pod that its unflushed writes are still cached.
        - {name: run, hostPath: {path: /run/md99, type: DirectoryOrCreate}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        {{- range $index, $path := $directories }}
        - {name: pool-{{ $index }}, hostPath: {path: {{ quote $path }}, type: DirectoryOrCreate}}
        {{- end }}
        {{- if $lvm }}
        - {name: lvm-locks, hostPath: {path: /run/lock/lvm, type: DirectoryOrCreate}}
        {{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "md99.metadata" (list . "storage") | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "md99.selector" . | nindent 6 }}
      app.kubernetes.io/component: storage
{{- end }}
