# Each of 256 hosts writes to one below another leaf.
topology:
  leaf_spine: {leaves: 16, spines: 16, hosts_per_leaf: 16}
switch: {headroom_bytes: 48KiB}
traffic:
  - permutation: {shift: 128, flow_bytes: 4MiB}
