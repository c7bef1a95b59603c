# A host takes no frames and pauses its switch for good, until the watchdog drops.
topology:
  leaf_spine: {leaves: 2, spines: 1, hosts_per_leaf: 2}
switch: {buffer_bytes: 1MiB, watchdog_us: 2000}
nic: {ack_timeout_code: 10}
slow_hosts:
  - {host: h3, gbps: 0}
traffic:
  - flow: {source: h0, target: h3}
  - flow: {source: h1, target: h2}
