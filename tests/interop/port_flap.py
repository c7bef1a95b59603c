"""A pyverbs program that pulls a port's cable and plugs it in again, and prints what it sees.

With the argument ``veth`` it runs in the guest, on a soft-RoCE device of its own. Else it runs on
the drop-in, and injects the faults.
"""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
import time

from pyverbs.cq import CQ
from pyverbs.device import Context
from pyverbs.pd import PD
from pyverbs.qp import QP, QPAttr, QPInitAttr

PORT = 1
ACTIVE = 4
UD = 4
STATE = 1
PORT_ACTIVE, PORT_ERR = 9, 10
SET_UP = """
modprobe veth
ip link add flap type veth peer name cable
sysctl -qw net.ipv6.conf.flap.disable_ipv6=1
ip link set flap up
ip link set cable up
rdma link add rxe_flap type rxe netdev flap
"""


def shell(commands):
    subprocess.run(["sh", "-ec", commands], check=True)


def watch(name, set_cable):
    with Context(name=name) as context:
        while context.query_port(PORT).state != ACTIVE:
            time.sleep(0.05)
        cq = CQ(context, 4)
        qp = QP(PD(context), QPInitAttr(qp_type=UD, scq=cq, rcq=cq), QPAttr(port_num=PORT))
        seen = {}
        for step, last in ("down", PORT_ERR), ("up", PORT_ACTIVE):
            set_cable(step)
            events = []
            while last not in events:
                event = context.get_async_event()
                events.append(int(event.event_type))
                event.ack()
            port = context.query_port(PORT)
            seen[step] = {
                "events": events,
                "state": int(port.state),
                "phys_state": int(port.phys_state),
                "qp_state": int(qp.query(STATE)[0].qp_state),
            }
        return seen


def main():
    if sys.argv[1:] != ["veth"]:
        device = importlib.import_module("emulator.devices.fabric").devices()[0]
        return watch(device.name, lambda step: device.inject(f"port_{step}"))
    shell(SET_UP)
    try:
        return watch("rxe_flap", lambda step: shell(f"ip link set cable {step}"))
    finally:
        shell("ip link delete flap")


if __name__ == "__main__":
    print(json.dumps(main()))
