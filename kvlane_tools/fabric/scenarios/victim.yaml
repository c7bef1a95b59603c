# PFC slows a flow that only shares a link with an incast.
topology:
  links:
    - {a: left, b: right}
    - {a: h_victim, b: left}
    - {a: h_idle, b: right}
    - {a: h_busy, b: right}
    - {a: h0, b: left}
    - {a: h1, b: right}
    - {a: h2, b: right}
    - {a: h3, b: right}
    - {a: h4, b: right}
    - {a: h5, b: right}
    - {a: h6, b: right}
    - {a: h7, b: right}
switch: {headroom_bytes: 48KiB}
traffic:
  - incast: {sources: [h0, h1, h2, h3, h4, h5, h6, h7], target: h_busy}
  - flow: {source: h_victim, target: h_idle}
