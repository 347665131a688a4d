apiVersion: v2
name: md99
description: md99, a replicated block store, and its CSI driver
type: application
version: 0.7.0
appVersion: 0.7.0
# Older kubelets send an :authority header that the driver's gRPC server rejects.
kubeVersion: ">=1.26.0-0"
keywords: [csi, storage, iscsi, nvme]
