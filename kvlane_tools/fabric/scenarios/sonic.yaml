# Two lossless priorities share a port equally, in switches with SONiC's defaults.
topology:
  leaf_spine: {leaves: 2, spines: 2, hosts_per_leaf: 4}
link: {gbps: 100, delay_ns: 1500}   # 300 m
switch:
  profile: sonic    # DSCP 3 and 4 are lossless
nic:
  dcqcn: tuned
traffic:
  - incast: {sources: [h0, h1, h2], target: h7, dscp: 3}
  - incast: {sources: [h3, h4, h5], target: h7, dscp: 4}
