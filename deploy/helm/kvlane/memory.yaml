# The figures of dpu_agent/core/agent_memory.py, which explains them. A test compares the two.
baseBytes: 117440512
directoryBytes: 16777216
laneBytes: {shm: 1572864, rdma: 1310720, tcp: 786432, udp: 1572864}
completionBytes: 128
commandBytes: 91200
sessionBytes: 524288
defaultSessions: 1024
deepFlows: 96
shallowQueueDepth: 8
laneTcpBuffers: 64
sessionTcpBuffers: 18
tcpBufferBytes: 327680
peerSessionBytes: 4194304
memberLanes: 2
creditSlack: 2
sendQueueDepth: 256
# The index: a slot in memory, a slot on SSD, and each share's policy for either.
memorySlotBytes: 131
ssdSlotBytes: 198
policyBytes:
  arc: 153
  clock: 18
  clock_age: 33
  lfu: 53
  lfu_decay: 37
  lru: 17
  lru_k: 357
  mq: 249
  reuse: 692
  s3_fifo: 109
  sieve: 18
  two_q: 93
  w_tinylfu: 41
memberSlotBytes: 40
replicaBytes: 16
# Offload: dpu_agent/offload/workspace_pool.py.
workspaceBytes: 10485760
mostWorkspaces: 32
spareWorkspaces: 2
longUnitBytes: 2097152
threadBytes: 1048576
pipelineShrink: 16
# The catalogue of conversations, which lies in memory without an nvme tier.
catalogueBytes: 268435456
# The chart's own: the program's files, sockets, and commands such as `kvlane cluster leave`.
marginBytes: 268435456
