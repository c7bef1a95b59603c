# The gRPC control plane.
control:
  # host:port or [ipv6]:port of the control plane and of blocks over TCP; port 0 picks a
  # free port.
  # Beyond loopback, set security.tls_directory.
  # Default: 127.0.0.1:50057.
  listen: 127.0.0.1:50057
  # host:port that answers only gRPC health checks, without TLS; empty turns it off.
  # Kubernetes' probes have no certificate, so point them here.
  # Default: empty.
  health_listen: ''
  # Longest time for which a stopping agent serves hosts that still send commands.
  # Unit: milliseconds. Range: 0 to 3600000. Default: 5000.
  drain_ms: 5000
# The NIC and the other transports that carry blocks.
device:
  # Verbs backend that serves the data path.
  # One of: emulator, ibverbs, pyverbs, tcp. Default: emulator.
  verbs: emulator
  # One emulated port.
  options:
    # Link below the NIC: udp sends RoCEv2 in datagrams; raw sends Ethernet frames on an
    # interface and needs CAP_NET_RAW; pcie shares memory within one host and is the
    # fastest.
    # Only raw reaches real NICs. pcie has no packets, so it refuses packet options. A
    # named link rules out all other transports.
    # One of: pcie, raw, udp. Default: udp.
    #link: udp
    # How the udp link batches packets: segments uses UDP_SEGMENT and UDP_GRO, messages
    # uses sendmmsg and recvmmsg, and auto uses segments if Linux supports them.
    # Packets that an interface refuses as segments are sent as messages.
    # One of: auto, messages, segments. Default: auto.
    batching: auto
    # Threads that copy in parallel on the pcie link; with 1 the device's own thread
    # copies. 0 uses half of the processors, split among the ports, up to 4; one port
    # uses both of two.
    # Range: 0 to 16. Default: 0.
    channels: 0
    # Faults to inject both ways, such as drop=0.01,dup=0.01,reorder=0.01.
    # Takes a list, or a text with ',' between the values. Default: empty.
    faults: ''
    # Address of a `kvlane fabric switch` that all frames of the udp link pass; empty
    # for none.
    # The peers must attach to the same switch.
    # Default: empty.
    switch: ''
    # Seed of faults and first PSNs; 0 picks a random seed.
    # Default: 0.
    seed: 0
    # Interface of the raw link, such as eth0; its addresses are the GIDs. One NIC per
    # interface.
    # Default: empty.
    interface: ''
    # Address and UDP port of the NIC's RoCEv2 datagrams on the udp link; port 0 takes a
    # free one.
    # An agent uses one port per worker: this port and the ones that follow it. Without
    # this option it takes the address of control.listen.
    # Default: 127.0.0.1:0.
    #listen: 127.0.0.1:0
    # Largest path MTU: 256, 512, 1024, 2048 or 4096; 0 takes the largest that fits the
    # interface, or the interface of the listen address. Peers use the smaller of
    # theirs.
    # Leave it 0, unless some link between the hosts has a smaller MTU than both ends.
    # Default: 0.
    mtu_bytes: 0
    # IP traffic class (TOS byte) of this end's packets: the DSCP times 4, such as 104
    # for DSCP 26. The NIC decides the two lowest bits (ECN).
    # Give hosts and agents the class that the switches keep lossless.
    # Range: 0 to 255. Default: 0.
    traffic_class: 0
    # Line rate of the port in bit/s, from which congestion control (DCQCN) slows down
    # when the network marks packets; 0 for no congestion control. Set it on both ends.
    # Range: at least 0. Default: 0.
    congestion_bps: 0
    # Parameters of congestion control: default, tuned, or some of ConnectX's, such as
    # tuned,rpg_time_reset=100.
    # Takes a list, or a text with ',' between the values. Default: empty.
    dcqcn: ''
    # File that gets every packet, for Wireshark (pcapng); empty for none. An older file
    # is replaced.
    # Default: empty.
    pcap: ''
    # File that gets one line of JSON for every packet, change of state, retransmission
    # and NAK; empty for none. Tracing is slow.
    # Default: empty.
    trace: ''
    # Directory of the pcie link's sockets, for peers of other users or in other
    # containers; empty admits only this user in this network namespace.
    # Both ends need the same directory. Whoever can write it is trusted.
    # Default: empty.
    directory: ''
    # Whether closing a queue pair or region of the pcie link also takes the memory from
    # a peer that is stopped in mid-copy. Memory that is not from alloc is then copied
    # twice.
    # Default: False.
    revocable: false
  # Transports of blocks, in the order in which hosts try them. Empty means shm,tcp,udp,
  # or shm,rdma,tcp with an RDMA device.
  # rdma alone forbids a step down to TCP. With TLS, shm needs shared_directory.
  # Takes a list, or a text with ',' between the values. Default: [].
  transports: []
  # Folder through which other users and containers of this machine get shared memory.
  # Whoever can write to it is trusted. Hosts mount it at the same path.
  # Default: empty.
  shared_directory: ''
# The hbm tier: GPU memory above dram for the most used blocks, reached over PCIe.
hbm:
  # Size of the hbm tier; 0 turns it off.
  # Unit: bytes. Range: at least 0. Default: 0.
  capacity_bytes: 0
  # Kind of memory: cuda uses a GPU, host emulates one in ordinary memory.
  # cuda needs the extra kvlane[cuda] and a NIC that can register GPU memory.
  # One of: cuda, host. Default: host.
  memory: host
  # CUDA index of the GPU.
  # Range: at least 0. Default: 0.
  cuda_device: 0
  # Eviction policy of the hbm tier.
  # One of: arc, clock, clock_age, lfu, lfu_decay, lru, lru_k, mq, reuse, s3_fifo,
  # sieve, two_q, w_tinylfu. Default: lru.
  policy: lru
  # When to prefetch blocks from dram; see nvme.prefetch.
  # One of: match, next_turn, none. Default: match.
  prefetch: match
  # Rate limit for prefetching into hbm; 0 means no limit.
  # Leave part of the PCIe bandwidth for the commands of hosts.
  # Unit: bytes. Range: at least 0. Default: 2GiB.
  prefetch_bytes_per_s: 2GiB
# The dram tier: the agent's memory for blocks.
store:
  # Memory for blocks, which blocks of all sizes share.
  # Leave 4 GB of the DPU's memory, and more for the index of an SSD tier.
  # Unit: bytes. Default: 1GiB.
  capacity_bytes: 1GiB
  # Length of the longest block; 0 allows an eighth of the smallest tier, 1 to 256 MiB.
  # Set it only for longer blocks, or for very many below 4 KiB.
  # Unit: bytes. Range: 0 to 1GiB. Default: 0.
  block_bytes: 0
  # Eviction policy of the dram tier.
  # One of: arc, clock, clock_age, lfu, lfu_decay, lru, lru_k, mq, reuse, s3_fifo,
  # sieve, two_q, w_tinylfu. Default: lru.
  policy: lru
# The SSD tier: files that hold the blocks demoted from main memory.
nvme:
  # Directories of the SSD tier; empty turns the tier off.
  # Use one per device, and let nothing else write there. Blocks survive a restart.
  # Takes a list, or a text with ':' between the values. Default: empty.
  directories: ''
  # Most space to use in each directory; it is allocated on demand.
  # Leave a tenth of the device free, so that it does not slow down.
  # Unit: bytes. Default: 16GiB.
  capacity_bytes: 16GiB
  # Directories that may be lost at once: 1 is RAID 5, and 2 is RAID 6.
  # It needs two directories more, 16 at most, and the extra kvlane[parity]. It is fixed
  # when the files are made.
  # Range: 0 to 2. Default: 0.
  parity: 0
  # Size of a segment file; 0 keeps that of existing files, or else follows
  # capacity_bytes.
  # Space is reclaimed in whole files, and capacity_bytes must hold four of them.
  # Unit: bytes. Default: 0.
  segment_bytes: 0
  # Average block length, which sets the tier's number of slots; 0 follows
  # capacity_bytes.
  # Set it for small blocks in more than 64 GiB, and to bound the index of large files.
  # A block costs up to 210 bytes of memory with lru.
  # Unit: bytes. Range: at least 0. Default: 0.
  mean_block_bytes: 0
  # Eviction policy of the SSD tier.
  # One of: arc, clock, clock_age, lfu, lfu_decay, lru, lru_k, mq, reuse, s3_fifo,
  # sieve, two_q, w_tinylfu. Default: lru.
  policy: lru
  # Reads in flight per directory, beside those of the lanes.
  # Range: at least 1. Default: 16.
  read_depth: 16
  # Writes in flight per directory.
  # Range: at least 1. Default: 8.
  write_depth: 8
  # When to prefetch blocks into dram: never (none), when a MATCH finds them (match), or
  # also before the expected next turn of a conversation (next_turn).
  # Compare nvme_prefetch_useful with nvme_prefetch_wasted before keeping next_turn.
  # One of: match, next_turn, none. Default: match.
  prefetch: match
  # Rate limit for prefetching into dram; 0 means no limit.
  # Leave part of the devices' read bandwidth for the commands of hosts.
  # Unit: bytes. Range: at least 0. Default: 256MiB.
  prefetch_bytes_per_s: 256MiB
  # Rate limit for demoting from dram; 0 means no limit. Faster STOREs wait, and are
  # NO_SPACE after ten seconds.
  # Unit: bytes. Range: at least 0. Default: 0.
  demote_bytes_per_s: 0
  # Approximate rate limit for the compaction of files that are damaged or mostly
  # deleted.
  # Reclaiming for new blocks has no limit.
  # Unit: bytes. Range: at least 1MiB. Default: 128MiB.
  compact_bytes_per_s: 128MiB
  # Time limit at shutdown for writing blocks from memory to SSD; 0 writes none.
  # Stay below the supervisor's kill timeout, such as systemd's TimeoutStopSec.
  # Unit: milliseconds. Range: 0 to 3600000. Default: 20000.
  write_out_ms: 20000
  # Use of O_DIRECT: if the file system supports it (auto), always (require) or never
  # (off).
  # One of: auto, off, require. Default: auto.
  direct: auto
  # Compression of newly written blocks. Existing blocks stay readable either way.
  # Use zstd if disk space or bandwidth is scarcer than processors: a core compresses
  # about 1 GB/s.
  # One of: none, zstd. Default: none.
  compression: none
  # zstd level. Higher levels are much slower and gain little.
  # Range: 1 to 19. Default: 1.
  compression_level: 1
  # Size of one number in a block. Compression groups bytes by their position in a
  # number.
  # Use 2 for bf16 and fp16, 4 for fp32, and 1 for fp8 or other data.
  # Default: 2.
  element_bytes: 2
  # Write budget, in multiples of capacity_bytes a day; 0 means no limit. Beyond it, the
  # cache blocks that are least likely to return are not written.
  # Use the SSDs' rated DWPD. Persistent and held blocks are always written, and count.
  # Range: 0 to 1000000. Default: 0.0.
  drive_writes_per_day: 0.0
# Shares, eviction policies, pipelines, weights and quotas, by the name of a tenant or a
# namespace.
# Name up to 1,024 tenants, and give up to 16 of them a share.
tenants: {}
# State other than blocks that survives a restart.
state:
  # Directory where the reuse policy saves its model, up to 512 KiB per tier and tenant;
  # if empty, the policy learns anew at each start.
  # Use a persistent disk. The model is saved every five minutes and at shutdown.
  # Default: empty.
  directory: ''
# Limits on the sessions of hosts.
sessions:
  # Most sessions open at once; further ones are refused.
  # Allow one session for each worker process of each host.
  # Range: 1 to 256. Default: 64.
  max_sessions: 64
  # Most commands in flight per session; a host that asks for more gets this many
  # credits.
  # Each credit costs a receive buffer of 64 KiB in every session.
  # Range: 1 to 256. Default: 64.
  max_queue_depth: 64
  # Time after which a new session is closed unless its host has called WatchSession.
  # Stay well above the time between a host's OpenSession and its WatchSession.
  # Unit: milliseconds. Range: 1 to 3600000. Default: 10000.
  watch_grace_ms: 10000
# The worker threads that serve commands.
data:
  # Number of worker threads of each transport; 0 starts one for every two processors
  # that affinity and control group allow, and at least one.
  # A busy worker uses a whole core. UDP ports are consecutive: 3 workers at 4791 use
  # 4791 to 4793; port 0 picks free ones. A raw link, a capture or a trace has one
  # worker.
  # Range: 0 to 64. Default: 0.
  workers: 0
  # Microseconds for which an idle worker polls before it sleeps.
  # Waking takes 5 to 50 us. A polling worker yields to other threads; on a dedicated
  # core it may poll for milliseconds.
  # Unit: microseconds. Range: 0 to 1000000. Default: 50.
  spin_us: 50
# Metrics for Prometheus at /metrics, and a dashboard for browsers at /, over HTTP.
metrics:
  # host:port or [ipv6]:port of the metrics; port 0 picks a free port, empty turns them
  # off.
  # Metrics have no authentication and name namespaces; bind to a trusted network.
  # Default: empty.
  listen: ''
# KV events, which tell routers the agent's blocks over ZMQ in vLLM's format.
events:
  # ZMQ endpoint for subscribers, such as tcp://*:5557; empty turns events off.
  # Events have no authentication and name namespaces; bind to a trusted network. They
  # need the extra kvlane[events].
  # Default: empty.
  endpoint: ''
  # ZMQ endpoint that serves missed batches and snapshots; empty turns it off.
  # Set one, such as tcp://*:5558, or late subscribers never learn of earlier blocks.
  # Default: empty.
  replay_endpoint: ''
  # Topic of the batches, by which a subscriber can tell agents apart.
  # Default: empty.
  topic: ''
  # Value of the events' medium field, the same for all tiers.
  # Default: KVLANE.
  medium: KVLANE
  # Batches kept for replay. A subscriber that missed more gets a snapshot.
  # Range: 1 to 1000000. Default: 10000.
  buffer_steps: 10000
  # Pause between two looks at the changed blocks.
  # A look takes 3 us for each change; the agent pauses at least 20 times as long.
  # Unit: milliseconds. Range: 1 to 60000. Default: 100.
  interval_ms: 100
  # How events name a block: by its 32-byte key, or by the last 8 bytes as an integer.
  # SGLang's types and Dynamo take integers only; kvlane's reader and vLLM take both.
  # One of: bytes, integers. Default: bytes.
  hashes: bytes
  # How a batch is sent: as the array of vLLM and SGLang, or as the map of kvlane 0.1.0.
  # With maps, answers to a replay have no topic. kvlane's reader takes both.
  # One of: arrays, maps. Default: arrays.
  batches: arrays
# Offload jobs, pipelines for stored blocks, and encryption at rest.
offload:
  # The jobs that the agent offers: emulator, bluefield-2, bluefield-3 or a file.
  # Default: emulator.
  profile: emulator
  # Slow jobs and pipelines down to the profile's rates.
  # Default: False.
  model_rates: false
  # Threads of each lane that run steps.
  # Range: 1 to 6. Default: 2.
  threads: 2
  # Lossless steps for all tenants, such as 'zstd,aes-256-gcm'.
  # Takes a list, or a text with ',' between the values. Default: empty.
  pipeline: ''
  # Another place for tenants.NAME.pipeline, by the name of a tenant or a namespace.
  pipelines: {}
  # File with the master key; `kvlane keys init` writes one.
  # Default: empty.
  master_key_file: ''
  # module:function that returns a key service, in place of master_key_file.
  # Default: empty.
  key_service: ''
  # Directory for the tenants' wrapped data keys.
  # Default: empty.
  key_directory: ''
  # Directory with the files of `kvlane codec calibrate`, for the steps fast and strong.
  # Default: empty.
  tables_directory: ''
# Membership in a cluster of agents, whose hosts find each other's blocks.
cluster:
  # host:port for other agents, UDP and TCP, such as 192.0.2.1:50058; port 0 takes a
  # free one. Empty: the agent works alone.
  # The address is the agent's name in the cluster, so keep the port over restarts.
  # Default: empty.
  listen: ''
  # The host at which other agents reach this one; empty: the host of listen.
  # Default: empty.
  advertise: ''
  # host:port of some nodes; one that answers is enough.
  # Give every agent the same two or three. A name may stand for several addresses.
  # Takes a list, or a text with ',' between the values. Default: [].
  seeds: []
  # File with the cluster's keys, from `kvlane cluster keygen`. It may change any time.
  # Default: empty.
  key_file: ''
  # The set of timers for gossip and failure detection.
  # One of: lan, local, wan. Default: lan.
  network: lan
  # A rack or site. Copies go to other zones, and reads to the same.
  # Default: empty.
  zone: ''
  # Options of the NIC between agents. Empty: device.options on hardware; on the
  # emulator the udp link with two free ports of the advertised host.
  # A link, faults or a switch here rule out all other transports between nodes.
  device_options: {}
  # Sessions over which this agent fetches, one for each holder and namespace in use.
  # Each takes 2 MiB. The one that was idle longest is closed for a new one.
  # Range: 1 to 256. Default: 64.
  max_peer_sessions: 64
  # host:port of etcd's servers, which keep the shared settings; empty: this file does.
  # It needs the extra kvlane[etcd].
  # Takes a list, or a text with ',' between the values. Default: [].
  etcd: []
  # The key of the shared settings, in YAML.
  # Default: /kvlane/settings.
  etcd_key: /kvlane/settings
  # Longest time in which a stopping node without SSDs copies its blocks to the others.
  # Unit: milliseconds. Range: 0 to 3600000. Default: 10000.
  handover_ms: 10000
  # Settings of the whole cluster. With cluster.etcd, those that its document names win.
  shared:
    # Nodes that keep each directory entry.
    # It protects no block; copies does. Its former name, replicas, works too.
    # Range: 1 to 8. Default: 2.
    directory_replicas: 2
    # A cluster of up to so many nodes keeps the whole directory on each of them.
    # Lookups then need no hop, and each stored block costs 6 bytes to each node.
    # Range: 0 to 64. Default: 16.
    mirror_members: 16
    # Time that another node has for a lookup, before the next one is asked.
    # Several round trips. The network wan multiplies it by 6.
    # Unit: milliseconds. Range: 3 to 60000. Default: 150.
    answer_timeout_ms: 150
    # Time that one command may wait for other nodes; blocks that come later are misses.
    # Less than the deadline of hosts, and enough to fetch the largest RETRIEVE.
    # Unit: milliseconds. Range: 10 to 600000. Default: 2000.
    call_timeout_ms: 2000
    # Rate at which a node sends blocks in a drain, a repair, or when another one joins.
    # Unit: bytes. Range: at least 1KiB. Default: 256MiB.
    handover_bytes_per_s: 256MiB
    # Epoch of the key that seals messages; 0 is the key file's first key.
    # Range: at least 0. Default: 0.
    key_epoch: 0
    # Shares of tenants, by name. Agents list these tenants under tenants too.
    quotas: {}
    # Replicas: the nodes that sync a persistent block or a commit before it is
    # acknowledged.
    # They need SSDs, and lie in different zones where there are any.
    # Range: 1 to 4. Default: 1.
    copies: 1
    # Time for which deletions are remembered for nodes that are away.
    # It passes only while nodes run. One that was away for longer is fenced.
    # Unit: seconds. Range: 1 to 315360000. Default: 604800.
    deletions_kept_s: 604800
    # More nodes are recommended when lanes work for more than this part of their time.
    # Range: 0.01 to 1.0. Default: 0.6.
    target_busy: 0.6
    # More nodes are recommended when evicted blocks are younger; 0 leaves their age
    # out.
    # Unit: seconds. Range: 0 to 315360000. Default: 300.
    target_evicted_age_s: 300
    # Time for which the load must stay low before one node less is recommended.
    # More nodes are recommended after a fifth of it.
    # Unit: seconds. Range: 5 to 86400. Default: 300.
    scaling_window_s: 300
  # Directory with ca.pem, the authority of etcd's certificate; empty: no TLS to etcd.
  # Add cert.pem and key.pem if etcd asks its clients for a certificate.
  # Default: empty.
  etcd_tls_directory: ''
  # The user who reads etcd_key; empty: etcd needs no password.
  # Default: empty.
  etcd_user: ''
  # File with that user's password.
  # Without TLS the password travels in plain.
  # Default: empty.
  etcd_password_file: ''
  # The cluster's name. Nodes with another name are refused; empty: no name is checked.
  # It has 32 bytes at most.
  # Default: empty.
  name: ''
# Identities, permissions and the encryption of the data path.
security:
  # Directory with ca.pem, cert.pem and key.pem, which turns mutual TLS on.
  # `kvlane certs` writes one. The files may be replaced while the agent runs.
  # Default: empty.
  tls_directory: ''
  # Refuse to start if listening beyond loopback without TLS.
  # Default: False.
  require_tls: false
  # YAML file that grants identities their operations; if empty, each may do everything.
  # It needs tls_directory, and may change while the agent runs.
  # Default: empty.
  policy_file: ''
  # psp refuses RoCEv2 packets that are not encrypted, and plain allows them. Empty
  # means psp with TLS, else plain.
  # Give all nodes of a cluster the same value. With TLS, TCP is always encrypted.
  # Default: empty.
  data_path: ''
  # Time for a connection's first bytes, and for its handshake. With TLS or the audit
  # log, also for a call's request to arrive.
  # Unit: milliseconds. Range: 100 to 600000. Default: 10000.
  request_timeout_ms: 10000
# The audit log, which tells who did what to what, and with which outcome.
audit:
  # File to which the agent appends audit records; if empty, nothing is audited.
  # Give each agent its own file, on a persistent disk.
  # Default: empty.
  file: ''
  # Ed25519 private key that signs the log; `kvlane audit keygen FILE` makes one.
  # Default: empty.
  signing_key_file: ''
  # One in this many data commands is recorded; 1 records all, and 0 only refused ones.
  # Range: 0 to 1000000000. Default: 0.
  data_every: 0
  # Least time between two writes, each of which is signed and synced.
  # A crash loses the records that wait for the next write.
  # Unit: milliseconds. Range: 1 to 60000. Default: 200.
  interval_ms: 200
  # Most records of each class that wait for the disk; further ones are counted as lost.
  # Range: 1 to 100000. Default: 8192.
  queue_records: 8192
  # Size at which the agent renames the file and begins a new one; 0 never does.
  # The agent deletes no file; archive the renamed ones.
  # Unit: bytes. Range: at least 0. Default: 256MiB.
  rotate_bytes: 256MiB
  # Free disk space below which sampled data records are dropped to leave room for
  # others.
  # Unit: bytes. Range: at least 0. Default: 64MiB.
  reserve_bytes: 64MiB
# How classes and tenants share the agent.
fairness:
  # When the tenants of a busy lane take turns, by deficit round robin.
  # With auto they do if a tenant has a weight or quota, or a lane has several classes.
  # One of: always, auto, never. Default: auto.
  turns: auto
  # Payload that a class may have posted while a higher class is active.
  # More gives the lower class throughput, and costs the higher class latency.
  # Unit: bytes. Range: 4KiB to 256KiB. Default: 64KiB.
  yielding_bytes: 64KiB
  # Pause between a lower class's chunks, until this long after the last real-time
  # transfer.
  # With 0 the weights decide. 400 lowers real-time latency, but unbroken real-time
  # traffic then leaves a batch tenant about 2 % of its rate.
  # Unit: us. Range: 0 to 2000. Default: 0.
  yielding_gap_us: 0
  # A command that has waited this long for its quota gets OVER_QUOTA.
  # Unit: ms. Range: 0 to 3600000. Default: 2000.
  max_wait_ms: 2000
  # Another place for the weights and quotas of tenants.NAME, by the same names.
  tenants: {}
# OpenTelemetry spans for the commands that hosts have sampled.
tracing:
  # URL of a collector's OTLP/HTTP port, such as http://127.0.0.1:4318; empty turns it
  # off.
  # It needs the extra kvlane[otel].
  # Default: empty.
  endpoint: ''
# The versions, holds and expiry of conversations.
conversations:
  # Versions that each conversation keeps.
  # Range: 1 to 1024. Default: 16.
  versions: 16
  # Fraction of a tenant's share of the lowest tier that its held conversations may
  # take.
  # Tenants without a share count together. Files need the rest to compact.
  # Range: 0.0 to 0.75. Default: 0.5.
  held_share: 0.5
  # Time without use after which an unheld conversation expires; 0 means never.
  # Unit: seconds. Range: 0 to 4294967295. Default: 2592000.
  idle_s: 2592000
  # Age at which an unheld conversation expires; 0 means never.
  # Unit: seconds. Range: 0 to 4294967295. Default: 0.
  max_age_s: 0
  # Room for the names, tokens and lists of blocks: in a file with nvme.directories,
  # else in memory. Near it, unheld conversations expire early. 0 is a 4096th of the SSD
  # tier, and at least 256 MiB.
  # Set at least 1 MiB. A block takes about 130 bytes, and 4 for each token.
  # Unit: bytes. Range: at least 0. Default: 0.
  catalogue_bytes: 0
# Backups of blocks, conversations and the policies' state.
backup:
  # Folder or s3://BUCKET/PREFIX for this agent's backups; {host} is the machine's name.
  # The folder or bucket must exist. S3 needs the extra kvlane[s3].
  # Default: empty.
  target: ''
  # Target whose newest backup an agent restores before it serves, if its directories
  # are new or it has none.
  # Default: empty.
  restore_from: ''
  # Time between two backups; 0 makes them only on command.
  # Unit: seconds. Range: 0 to 4294967295. Default: 0.
  every_s: 0
  # A scheduled backup is verified if the last verified one is so old; 0 means never.
  # Unit: seconds. Range: 0 to 4294967295. Default: 86400.
  verify_every_s: 86400
  # Backups that pruning keeps; with 0 it keeps all.
  # Range: 0 to 10000. Default: 7.
  keep: 7
  # Whether a backup has the blocks that are neither persistent nor of a conversation.
  # Turn it off where a large cache changes quickly.
  # Default: True.
  ordinary_blocks: true
  # Rate limit for making, verifying and pruning backups; 0 means no limit.
  # Unit: bytes. Range: at least 0. Default: 0.
  bytes_per_s: 0
  # URL of the S3 server; empty means that of AWS.
  # Default: empty.
  s3_endpoint: ''
  # Region of the bucket.
  # Default: us-east-1.
  s3_region: us-east-1
  # File with the lines aws_access_key_id = ... and aws_secret_access_key = ...
  # Default: empty.
  s3_key_file: ''
  # PEM file of a private authority that signs the S3 server's certificate.
  # Default: empty.
  s3_ca_file: ''
# The NVMe over Fabrics target with the Key Value command set.
nvmeof:
  # Addresses of the target, such as tcp://127.0.0.1:4420 or rdma://10.0.0.1:4420; empty
  # turns it off, and port 0 picks a free port.
  # These ports are not encrypted.
  # Takes a list, or a text with ',' between the values. Default: [].
  listen: []
  # The subsystem's name.
  # Give each agent its own, if a host connects to several.
  # Default: nqn.2026-12.local.kvlane:kv.
  nqn: nqn.2026-12.local.kvlane:kv
  # NVMe namespaces by their names, which tenants cover; empty gives any host `nvme`.
  namespaces: {}
  # File with one NQN and its DH-HMAC-CHAP key on each line; with it, hosts
  # authenticate.
  # Default: empty.
  keys_file: ''
  # Whether an agent with security.tls_directory opens these ports without keys_file.
  # Default: False.
  allow_unauthenticated: false
  # The commands and limits; cmx has no Delete or List, and values up to 8 MiB.
  # One of: cmx, full. Default: full.
  profile: full
