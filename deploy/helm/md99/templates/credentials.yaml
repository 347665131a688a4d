{{- with .Values.api }}
{{- if and (include "md99.storage" $) (or .addresses .token .existingSecret .ca) }}
{{- fail "storage.enabled runs md99 inside Kubernetes, but `api` names a cluster outside; remove one" }}
{{- end }}
{{- if and .token .existingSecret }}
{{- fail "api.token and api.existingSecret are both set; remove one" }}
{{- end }}
{{- if not (or .existingSecret (include "md99.storage" $)) }}
---
apiVersion: v1
kind: Secret
metadata: {{- include "md99.metadata" (list $ "api") | nindent 2 }}
data:
  token: {{ trim .token | required "api.token is empty; create one with `cluster create-api-token kubernetes --role provisioner`, or add --set storage.enabled=true" | b64enc | quote }}
{{- end }}
{{- if .ca }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "md99.metadata" (list $ "api") | nindent 2 }}
data:
  ca.crt: {{ quote .ca }}
{{- end }}
{{- end }}

{{- with .Values.authentication }}
{{- if and .existingSecret (or .chapSecret .dhchapSecret) }}
{{- fail "authentication has both a secret and existingSecret; remove one" }}
{{- end }}
{{- if and .mutualChapSecret (or (not .chapSecret) (eq .chapSecret .mutualChapSecret)) }}
{{- fail "authentication.mutualChapSecret needs a different authentication.chapSecret" }}
{{- end }}
{{- if and .dhchapControllerSecret (not .dhchapSecret) }}
{{- fail "authentication.dhchapControllerSecret needs authentication.dhchapSecret" }}
{{- end }}
{{- if or .chapSecret .dhchapSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "md99.metadata" (list $ "authentication") | nindent 2 }}
  # Kubernetes can neither attach nor detach a volume whose Secret is missing.
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- if .chapSecret }}
  chapUser: {{ b64enc .chapUser }}
  chapSecret: {{ b64enc .chapSecret }}
  {{- end }}
  {{- if .mutualChapSecret }}
  mutualChapUser: {{ b64enc .mutualChapUser }}
  mutualChapSecret: {{ b64enc .mutualChapSecret }}
  {{- end }}
  {{- with .dhchapSecret }}
  dhchapSecret: {{ b64enc . }}
  {{- end }}
  {{- with .dhchapControllerSecret }}
  dhchapControllerSecret: {{ b64enc . }}
  {{- end }}
{{- end }}
{{- end }}
