# The chart as a service of NVIDIA DPF 26.8. Name your own chart repository, image,
# interface and network.
apiVersion: svc.dpu.nvidia.com/v1alpha1
kind: DPUService
metadata:
  name: kvlane
  namespace: dpf-operator-system
spec:
  serviceID: kvlane
  security:
    privileged: false
  # A DPUServiceInterface that gives the pod a scalable function with an IP address. Its DPUServiceNAD
  # needs `resourceType: sf` and `chainedCNIs: [{type: rdma}]`, or the pod has no RDMA device.
  interfaces: [kvlane-data]
  helmChart:
    source:
      repoURL: https://charts.example.com
      chart: kvlane
      version: 0.4.0
    values:
      image:
        repository: localhost/kvlane
      hostNetwork: false
      # The network of the hosts and of Prometheus. For certificates, add tlsSecret.
      trustedNetworks: [192.0.2.0/24]
      config:
        device: {verbs: pyverbs}
        data: {workers: 4}
      securityContext:
        capabilities: {add: [IPC_LOCK]}
      serviceDaemonSet:
        resources:
          nvidia.com/bf_sf: 1
