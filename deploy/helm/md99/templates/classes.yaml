{{- $auto := include "md99.storage" . }}
{{- range .Values.storageClasses }}{{ if and (kindIs "map" .) (eq (toString .default) "true") }}{{ $auto = "" }}{{ end }}{{ end }}
{{- range $name, $class := .Values.storageClasses }}
{{- if kindIs "map" $class }}
{{- $parameters := include "md99.classParameters" (list $ $class) | fromJson }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ quote $name }}
  labels: {{- include "md99.labels" $ | nindent 4 }}
  {{- if has (toString $class.default) (list "true" (empty $auto | ternary "true" "auto")) }}
  annotations: {storageclass.kubernetes.io/is-default-class: "true"}
  {{- end }}
provisioner: {{ $.Values.driverName }}
allowVolumeExpansion: true
reclaimPolicy: {{ $class.reclaimPolicy | default "Delete" }}
volumeBindingMode: {{ $class.volumeBindingMode | default "Immediate" }}
{{- with $class.mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
parameters:
  csi.storage.k8s.io/fstype: {{ $class.fsType | default "ext4" }}
  {{- with $class.encryptionSecret }}
  encrypted: "true"
  csi.storage.k8s.io/provisioner-secret-name: {{ quote . }}
  csi.storage.k8s.io/provisioner-secret-namespace: {{ quote $.Release.Namespace }}
  {{- end }}
  {{- if and (include "md99.authenticates" $) (dig "authenticate" true $class) }}
  {{- $key := eq (toString $parameters.protocol) "nvme" | ternary "dhchapSecret" "chapSecret" }}
  {{- if not (or $.Values.authentication.existingSecret (get $.Values.authentication $key)) }}
  {{- fail (printf "the class %s needs authentication.%s; set it, or storageClasses.%s.authenticate=false" $name $key $name) }}
  {{- end }}
  {{- range list "controller-publish" "node-stage" }}
  csi.storage.k8s.io/{{ . }}-secret-name: {{ include "md99.authenticationSecret" $ | quote }}
  csi.storage.k8s.io/{{ . }}-secret-namespace: {{ quote $.Release.Namespace }}
  {{- end }}
  {{- end }}
  {{- include "md99.parameters" $parameters }}
{{- end }}
{{- end }}

{{- if include "md99.attributesClasses" . }}
{{- range $name, $parameters := .Values.volumeAttributesClasses }}
---
apiVersion: storage.k8s.io/v1
kind: VolumeAttributesClass
metadata:
  name: {{ quote $name }}
  labels: {{- include "md99.labels" $ | nindent 4 }}
driverName: {{ $.Values.driverName }}
parameters: {{- include "md99.parameters" $parameters }}
{{- end }}
{{- end }}

{{- if include "md99.snapshots" . }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ quote .Values.snapshots.className }}
  labels: {{- include "md99.labels" . | nindent 4 }}
  annotations: {snapshot.storage.kubernetes.io/is-default-class: {{ quote .Values.snapshots.default }}}
driver: {{ .Values.driverName }}
deletionPolicy: {{ .Values.snapshots.deletionPolicy }}
{{- end }}

{{- if include "md99.groupSnapshots" . }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ quote .Values.groupSnapshots.className }}
  labels: {{- include "md99.labels" . | nindent 4 }}
  annotations: {groupsnapshot.storage.kubernetes.io/is-default-class: {{ quote .Values.groupSnapshots.default }}}
driver: {{ .Values.driverName }}
deletionPolicy: {{ .Values.groupSnapshots.deletionPolicy }}
{{- end }}
