# Configuration of a kvlane agent: kvlane agent --config /etc/kvlane/agent.yaml
# An omitted setting has its default; an unknown name is an error. `kvlane config show` prints
# every setting with its meaning.

control:
  # Beyond loopback, the agent starts only with security.trusted_networks or tls_directory.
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
  # Empty lets each host take the best transport that works; see docs/concepts.md.
  transports: []
  # A folder through which other users and containers get shared memory. The agent trusts whoever
  # can write to it.
  shared_directory: ""

store:
  # Leave 4 GB of memory, and more for the index of an SSD tier.
  capacity_bytes: 1073741824
  policy: lru

nvme:
  # Directories for demoted blocks, separated by ':', ideally one per device. Empty turns the tier
  # off. The systemd unit creates /var/lib/kvlane/blocks for this; any other directory needs the
  # drop-in nvme.conf.
  directories: ""
  capacity_bytes: 17179869184
  # match promotes the blocks that a MATCH finds here. next_turn also promotes a conversation's
  # blocks before its expected next turn. none turns prefetch off.
  prefetch: match
  prefetch_bytes_per_s: 268435456
  # zstd compresses blocks before they are written, at about 1 GB/s per core.
  # element_bytes is the size of one number in a block.
  compression: none
  compression_level: 1
  element_bytes: 2

state:
  # This folder keeps the state of the policy reuse. Empty: it learns anew at each start. The systemd
  # unit has made /var/lib/kvlane/learnt for it.
  directory: ""

sessions:
  max_sessions: 0
  max_queue_depth: 64
  watch_grace_ms: 10000

data:
  # The number of lanes: threads that serve commands, each with its own sessions.
  # 0 starts one for every two available processors.
  workers: 0

  # How long a lane polls for work before it sleeps, in microseconds. A
  # core that does nothing else may spin for longer.
  spin_us: 50

metrics:
  # The host:port for Prometheus and the dashboard; empty is off. Add the address of Prometheus
  # to security.trusted_networks.
  listen: ""

events:
  # ZMQ endpoints that tell routers which blocks are here, such as tcp://*:5557 and tcp://*:5558;
  # empty is off. Events need pip install 'kvlane[events]', and the routers' addresses in
  # security.trusted_networks.
  endpoint: ""
  replay_endpoint: ""
