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
  storageCapacity: {{ .Values.capacityTracking }}
  volumeLifecycleModes: [Persistent]
