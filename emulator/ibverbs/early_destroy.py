"""The finding for a queue pair that is destroyed while a card would still send a large message.

``c/verbs/large_sends.c`` chooses the message. The emulator finishes it, and a card need not.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from emulator.findings.ledger import Findings
from emulator.findings.reasons import Act, Reason
from emulator.ibverbs.port import ProgramPort
from emulator.ibverbs.requests import ORIGIN
from kvlane.transport.verbs.enums import QpState, WrOpcode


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


def report_early_destroy(
    port: ProgramPort, findings: Findings, index: int, send: LargeSend
) -> None:
    """Add the finding if a queue pair that is about to be destroyed has not sent ``send``."""
    if not send.nbytes:
        return
    with port.engine() as engine:
        qp = engine.qps.table[index]
        is_unsent = send.is_just_posted or (not qp.met_rnr and _has_unsent_bytes(qp, send))
        if qp.state != QpState.RTS or not is_unsent:
            return
        post = engine.qps.send_at(qp, qp.sq_tail - send.later_sends - 1)
        acts = Act("posted", post.origin), Act("destroyed", ORIGIN.get())
        place = f"{port.device.name}, queue pair {engine.qps.number(index):#x}"
    name = WrOpcode(send.opcode).name.removeprefix("RDMA_")
    cause = (
        f"ibv_destroy_qp comes before a {name} of {send.nbytes} bytes is sent, "
        "so a card may lose that message"
    )
    remedy = "wait for its completion, or give it up by moving the queue pair to ERR or RESET"
    findings.add(Reason("early_destroy", cause, remedy, acts), place)
