# Configuration of a kvlane agent on an RDMA device, such as a BlueField's own port.
# Install it as /etc/kvlane/agent.yaml. `kvlane config show` prints every setting.

control:
  # The address of the DPU's Arm cores that hosts reach. Beyond loopback, the agent starts only
  # with security.trusted_networks or tls_directory.
  listen: "127.0.0.1:50057"

security:
  # Without TLS, the agent serves its own user and root on its machine, who also administer it.
  # These networks and users get data and status, such as [192.0.2.0/24] and [vllm].
  trusted_networks: []
  trusted_users: []
  # A folder from `kvlane certs`. Hosts then need a certificate, and the two lists open only
  # metrics, events and NVMe.
  tls_directory: ""

device:
  # Needs the system's libibverbs. pyverbs sets the device up if it is installed; ibverbs never uses it.
  verbs: pyverbs
  options:
    # Empty takes the only device, or the first whose port is active; `rdma link` lists them. On a
    # BlueField it is the scalable function or port whose network interface has the address.
    # To serve both ports of a card, name both: mlx5_2,mlx5_3.
    device: ""
    port: 1
    # Of several devices, cpu prefers those on the NUMA node of the agent's processors.
    near: ""
    # auto takes the port's IPv4 address of type RoCE v2, else an IPv6 one.
    gid_index: auto
    # auto takes the active MTU of the port.
    mtu_bytes: auto
    # The DSCP times 4. Take the class that the switches keep lossless, such as 104 for DSCP 26.
    traffic_class: 0
    # InfiniBand only: the row of the port's P_Key table with the partition, and the service level.
    pkey_index: 0
    service_level: 0

store:
  # Leave 4 GB of memory, and more for the index of an SSD tier. It is pinned at the start.
  capacity_bytes: 1073741824
  policy: lru

sessions:
  max_sessions: 0
  max_queue_depth: 64
  watch_grace_ms: 10000
