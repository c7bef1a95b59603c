"""Lossless Ethernet: switches with PFC and ECN, and the ports of NICs, as one compiled core.

The core has its own clock, and no input or output. ``simulation`` puts transport engines behind
its ports, and ``live_switch`` the NICs of other processes. docs/internals/fabric.md has the model.
"""
