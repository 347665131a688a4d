apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driverName }}
  labels: {{- include "md99.labels" . | nindent 4 }}
spec:
  # Attaching admits a worker to the volume, and detaching fences it.
  attachRequired: true
  podInfoOnMount: false
  fsGroupPolicy: File
  # Every worker sees the same free space, so the scheduler has no use for it.
  storageCapacity: false
  volumeLifecycleModes: [Persistent]
