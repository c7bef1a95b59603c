"""The finding for a queue pair that is destroyed while a card would still send a large message.

Each drop-in chooses the message. The emulator finishes it, and a card need not.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from emulator.devices.port import Port
from emulator.findings.reasons import Act, Reason
from kvlane.transport.verbs.enums import QpState, WrOpcode

LARGE_BYTES = 1 << 20
"""A card sends less within the time of a control call."""
LONG_SENT_NS = 100_000_000
"""A card has sent a gigabyte by then."""


class LargeSend(NamedTuple):
    """The last large SEND or WRITE of a queue pair, if it is recent and no poll has reported it."""

    nbytes: int
    """0 if there is none."""
    opcode: int
    later_sends: int
    is_just_posted: int
    """Whether the destruction follows its post so closely that no card has sent it all."""


def _has_unsent_bytes(qp: Any, send: LargeSend) -> bool:
    """A message that only lacks its acknowledgement may have arrived, and been answered."""
    is_repeating_all = qp.tx_psn != qp.high_psn == qp.next_psn
    return bool(qp.sq_next < qp.sq_tail - send.later_sends and not is_repeating_all)


def report_early_destroy(port: Port, index: int, send: LargeSend, origin: int) -> None:
    """Add the finding if a queue pair that is about to be destroyed has not sent ``send``."""
    if not send.nbytes:
        return
    with port.engine() as engine:
        qp = engine.qps.table[index]
        is_unsent = send.is_just_posted or (not qp.met_rnr and _has_unsent_bytes(qp, send))
        if qp.state != QpState.RTS or not is_unsent:
            return
        post = engine.qps.send_at(qp, qp.sq_tail - send.later_sends - 1)
        acts = Act("posted", post.origin), Act("destroyed", origin)
        place = f"{port.device.name}, queue pair {engine.qps.number(index):#x}"
    name = WrOpcode(send.opcode).name.removeprefix("RDMA_")
    cause = (
        f"ibv_destroy_qp comes before a {name} of {send.nbytes} bytes is sent, "
        "so a card may lose that message"
    )
    remedy = "wait for its completion, or give it up by moving the queue pair to ERR or RESET"
    port.device.watch.findings.add(Reason("early_destroy", cause, remedy, acts), place)
