# A link to a spine fails, and its flows go on over the other spine.
topology:
  leaf_spine: {leaves: 2, spines: 2, hosts_per_leaf: 4}
nic: {ack_timeout_code: 8}
failures:
  - {a: leaf0, b: spine0, at_us: 200, reroute_us: 100}
traffic:
  - permutation: {shift: 4, flow_bytes: 8MiB}
