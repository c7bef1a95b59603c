# ECMP puts several flows on one link of a fat tree with 16 hosts.
topology:
  fat_tree: {k: 4}
switch: {headroom_bytes: 48KiB}
traffic:
  - permutation: {shift: 8, flow_bytes: 4MiB}
