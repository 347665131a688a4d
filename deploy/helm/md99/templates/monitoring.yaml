{{- if include "md99.storage" . }}
{{- $wanted := toString .Values.monitoring.enabled }}
{{- if or (eq $wanted "true") (and (eq $wanted "auto") (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/ServiceMonitor")) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "md99.metadata" (list . "metrics") | nindent 2 }}
    app.kubernetes.io/component: storage
    md99.io/metrics: {{ quote .Release.Name }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "md99.selector" . | nindent 4 }}
    app.kubernetes.io/component: storage
  ports:
    - {name: node, port: {{ .Values.storage.ports.metrics }}, targetPort: node-metrics}
    - {name: gateway, port: {{ add1 .Values.storage.ports.metrics }}, targetPort: gateway-metrics}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "md99.metadata" (list . "storage") | nindent 2 }}
  {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- /* Argo CD overwrites the Service's label app.kubernetes.io/instance with the name of its application. */}}
  selector:
    matchLabels: {md99.io/metrics: {{ quote .Release.Name }}}
  endpoints:
    {{- range list "node" "gateway" }}
    - port: {{ . }}
      interval: 15s
      # The alert rules expect this job.
      relabelings: [{action: replace, targetLabel: job, replacement: md99}]
    {{- end }}
{{- end }}
{{- if or (eq $wanted "true") (and (eq $wanted "auto") (.Capabilities.APIVersions.Has "monitoring.coreos.com/v1/PrometheusRule")) }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "md99.metadata" (list . "storage") | nindent 2 }}
  {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
