# 64 hosts retrieve and store the blocks of --trace, or of a synthetic chat, at 8 agents.
topology:
  leaf_spine: {leaves: 9, spines: 8, hosts_per_leaf: 8}
traffic:
  - kv_cache: {agents: 8, requests: 1000, block_bytes: 256KiB, load: 0.5}
limit_ms: 60000
