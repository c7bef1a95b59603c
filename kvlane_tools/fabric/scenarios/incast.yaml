# Eight hosts write to one, through one switch with PFC.
topology:
  single: {hosts: 9}
link: {gbps: 100, delay_ns: 1000}
switch:
  # pfc: [3]
  # buffer_bytes: 4MiB
  headroom_bytes: 48KiB
nic:
  # dscp: 26        # priority 3
  dcqcn: off        # or default, or tuned
traffic:
  - incast: {flow_bytes: 16MiB}
