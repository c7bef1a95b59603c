image:
  # Build deploy/Containerfile, and push it to a registry of yours.
  repository: localhost/kvlane
  # Empty takes the chart's appVersion.
  tag: ""
imagePullSecrets: []

# The agent's file; `kvlane config show` lists the settings. The chart sets the addresses.
config:
  device:
    # emulator needs no device: the agent serves TCP and shared memory.
    # ibverbs needs an RDMA device among serviceDaemonSet.resources, and IPC_LOCK below.
    verbs: emulator
  store:
    capacity_bytes: 1GiB
  data:
    # The number of lanes; the pod requests one processor for each. 0 takes 2, or half of
    # serviceDaemonSet.resources.cpu.
    workers: 0

# A directory on each node for the nvme tier, owned by user 4791. Empty turns the tier off.
stateHostPath: ""
# A directory on each node, of user and group 4791 and with mode 2770. Pods that mount it, and have
# supplementalGroups: [4791], get shared memory instead of TCP. They are trusted with that memory.
sharedHostPath: ""

# Set at least one of the next two.
# A Secret with the agent's ca.pem, cert.pem and key.pem. Hosts then need a certificate.
tlsSecret: ""
# Addresses and networks, such as [10.244.0.0/16]. Without tlsSecret they get data and status. They
# always get the metrics, which have no TLS, so include Prometheus. Empty keeps those on loopback.
trustedNetworks: []

# For config.offload.pipeline: a Secret with master.key, from `kvlane keys init`.
masterKeySecret: ""
# A PersistentVolumeClaim for the data keys, which all pods write as user 4791. Without it, each
# pod keeps them on its own volume: that of statefulSet.storage, or stateHostPath.
keyClaim: ""

# These two change the defaults: user 4791, a read-only root, no capability.
podSecurityContext: {}
# RDMA locks more memory than a pod may. {capabilities: {add: [IPC_LOCK]}} lifts that limit; the chart
# then allows privilege escalation, without which only root would get the capability.
securityContext: {}
# Requests that replace the chart's, such as {cpu: 500m}.
requests: {}

hostNetwork: true
tolerations: []
# Raise this with control.drain_ms, cluster.handover_ms and nvme.write_out_ms.
terminationGracePeriodSeconds: 100

# An argument may use the pod's address: --set=cluster.listen=$(POD_IP):50058
extraArgs: []
extraVolumes: []
extraVolumeMounts: []

# A cluster of its own size, in the place of one agent on each node. It uses the pods' network, and
# the labels, annotations, nodeSelector and resources of serviceDaemonSet.
statefulSet:
  enabled: false
  # The number of pods. Empty keeps the present number, and begins with 3.
  replicas:
  # A Secret with cluster.keys, from `kvlane cluster keygen`.
  keySecret: ""
  # The size of each node's volume, such as 200Gi. Keep config.nvme.capacity_bytes below it.
  storage: ""
  storageClassName: ""
  # The time that a leaving node gets: its blocks' bytes / cluster.shared.handover_bytes_per_s.
  leaveSeconds: 3600
  # KEDA follows the recommended number of nodes.
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 6
    # The URL of a Prometheus that scrapes the pods' port 9464 from one of the trustedNetworks.
    prometheus: ""
    # The labels of their series. Empty takes the labels namespace and pod.
    selector: ""

# DPF fills this section from the DPUService.
serviceDaemonSet:
  labels: {}
  annotations: {}
  # A NodeSelector, with nodeSelectorTerms.
  nodeSelector: {}
  updateStrategy:
    type: RollingUpdate
  # The container's limits. Without memory, that limit follows from config and extraArgs.
  resources: {}
