{{- $controller := .Values.controller -}}
{{- if include "md99.fences" . -}}
{{- /* The controller fences a lost node, so it leaves that node at once. The first toleration that matches counts. */ -}}
{{- $leave := dict "key" "node.kubernetes.io/unreachable" "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 0 -}}
{{- $controller = set (deepCopy $controller) "tolerations" (prepend ($controller.tolerations | default list) $leave) -}}
{{- end -}}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "md99.metadata" (list . "controller") | nindent 2 }}
spec:
  # Only one driver may be active. Each sidecar has its own lease, so a second pod could win some of them.
  replicas: 1
  {{- if include "md99.storage" . }}
  # Recreate would wait for a pod on a lost node to end.
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 0, maxUnavailable: 1}}
  {{- else }}
  strategy: {type: Recreate}
  {{- end }}
  selector:
    matchLabels:
      {{- include "md99.selector" . | nindent 6 }}
      app.kubernetes.io/component: controller
  template:
    metadata:
      labels:
        {{- include "md99.labels" . | nindent 8 }}
        app.kubernetes.io/component: controller
      annotations: {{- toYaml .Values.controller.podAnnotations | nindent 8 }}
    spec:
      {{- include "md99.scheduling" (list . $controller) | nindent 6 }}
      {{- if include "md99.controllerOnHost" . }}
      hostNetwork: true
      {{- if not (include "md99.storage" .) }}
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- end }}
      serviceAccountName: {{ .Release.Name }}-controller
      # A Service named md99 would otherwise set MD99_* variables.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
        - {{ include "md99.driver" . | indent 10 | trim }}
            - --controller
            - --unlock-volumes
            {{- if include "md99.fences" . }}
            - --fence-lost-nodes
            {{- end }}
          {{- with include "md99.kubernetesApi" . }}
          env: {{- nindent 12 . }}
          {{- end }}
          {{- include "md99.unprivileged" . | nindent 10 }}
          resources: {{- toYaml .Values.controller.resources | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: api, mountPath: /etc/md99/api, readOnly: true}
        # The kubelet starts containers in order, and the pods of a lost node wait for the attacher.
        - {{ include "md99.controllerSidecar" (list . "csi-attacher" 8082) | indent 10 | trim }}
            - --worker-threads={{ .Values.controller.workers }}
        - {{ include "md99.controllerSidecar" (list . "csi-provisioner" 8081) | indent 10 | trim }}
            - --worker-threads={{ .Values.controller.workers }}
            - --default-fstype=ext4
            - --extra-create-metadata
        - {{ include "md99.controllerSidecar" (list . "csi-resizer" 8083) | indent 10 | trim }}
            - --workers={{ .Values.controller.workers }}
            # Volumes grow while in use, so the resizer need not watch pods.
            - --handle-volume-inuse-error=false
        {{- if include "md99.snapshots" . }}
        - {{ include "md99.controllerSidecar" (list . "csi-snapshotter" 8084) | indent 10 | trim }}
            - --worker-threads={{ .Values.controller.workers }}
            - --extra-create-metadata
            {{- if include "md99.groupSnapshots" . }}
            - --feature-gates=CSIVolumeGroupSnapshot=true
            {{- end }}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        - {{ include "md99.apiVolume" . | indent 10 | trim }}
