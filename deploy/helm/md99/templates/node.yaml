{{- $kubelet := .Values.node.kubeletDir -}}
{{- $plugin := printf "%s/plugins/%s" $kubelet .Values.driverName -}}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "md99.metadata" (list . "node") | nindent 2 }}
spec:
  # Sessions and mounts belong to the host, so replacing this pod fails no I/O. That of shares waits for the next pod.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 10%}
  selector:
    matchLabels:
      {{- include "md99.selector" . | nindent 6 }}
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        {{- include "md99.labels" . | nindent 8 }}
        app.kubernetes.io/component: node
      annotations: {{- toYaml .Values.node.podAnnotations | nindent 8 }}
    spec:
      {{- include "md99.scheduling" (list . .Values.node) | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-node
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The driver runs the host's iscsiadm in the namespaces of the host's iscsid.
      hostPID: true
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      containers:
        - {{ include "md99.driver" . | indent 10 | trim }}
            - --node=$(NODE_NAME)
            - --enter-host
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true}
          resources: {{- toYaml .Values.node.resources | nindent 12 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: api, mountPath: /etc/md99/api, readOnly: true}
            - {name: kubelet, mountPath: {{ quote $kubelet }}, mountPropagation: Bidirectional}
            - {name: dev, mountPath: /dev}
            - {name: sys, mountPath: /sys}
        - {{ include "md99.sidecar" (list . "csi-node-driver-registrar") | indent 10 | trim }}
          {{- include "md99.unprivileged" . | nindent 10 }}
            # SELinux keeps a confined container from the kubelet's directories and from a privileged driver's socket.
            seLinuxOptions: {type: spc_t}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $plugin }}/csi.sock
            - --timeout=10s
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - {name: socket, hostPath: {path: {{ quote $plugin }}, type: DirectoryOrCreate}}
        - {name: registration, hostPath: {path: "{{ $kubelet }}/plugins_registry", type: Directory}}
        - {name: kubelet, hostPath: {path: {{ quote $kubelet }}, type: Directory}}
        - {name: dev, hostPath: {path: /dev, type: Directory}}
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {{ include "md99.apiVolume" . | indent 10 | trim }}
