# A switch drops despite PFC, because its headroom is too small for its links.
topology:
  single: {hosts: 9}
switch: {headroom_bytes: 16KiB}
nic: {ack_timeout_code: 8}
traffic:
  - incast: {flow_bytes: 4MiB}
