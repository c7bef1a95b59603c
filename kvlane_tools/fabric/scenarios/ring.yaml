# Flows that each cross two links of a ring end in a deadlock, until the watchdog drops.
topology:
  links:
    - {a: h0, b: s0}
    - {a: h1, b: s1}
    - {a: h2, b: s2}
    - {a: h3, b: s3}
    - {a: h4, b: s4}
    - {a: s0, b: s1}
    - {a: s1, b: s2}
    - {a: s2, b: s3}
    - {a: s3, b: s4}
    - {a: s4, b: s0}
switch: {buffer_bytes: 1MiB, watchdog_us: 1000}
nic: {ack_timeout_code: 10}
traffic:
  - permutation: {shift: 2, flow_bytes: 4MiB}
