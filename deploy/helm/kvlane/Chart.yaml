apiVersion: v2
name: kvlane
description: A kvlane agent on each node, as a DaemonSet or as a DPUService of NVIDIA DPF
version: 0.4.0
appVersion: 0.4.0
# gRPC probes are on by default since this release.
kubeVersion: ">=1.24.0-0"
annotations:
  # The oldest DOCA that DPF 26.8 installs. The agent itself uses no DOCA library.
  dpu.nvidia.com/doca-version: ">= 3.2"
