"""The strict profile's rules that the C library keeps in ``c/verbs/strict.c`` and its queues."""

from __future__ import annotations

import errno
import os
from typing import Any

from emulator.devices.event_queue import EventQueue
from emulator.devices.port import Port
from emulator.findings.queues import stuck_send_queue
from emulator.findings.reasons import Act
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.roce.engine import AsyncEvent, RoceEngine
from kvlane.errors import QueueFullError
from kvlane.transport.verbs.enums import SendFlags, WcFlags, WcOpcode, WcStatus
from kvlane.transport.verbs.records import RecordArray

_SPOILED = 0x55555555
_WITH_LENGTH = (WcOpcode.RDMA_READ, WcOpcode.COMP_SWAP, WcOpcode.FETCH_ADD)
_ALLOWING_DESTRUCTION = ("RDMAV_ALLOW_DISASSOC_DESTROY", "MLX4_DEVICE_FATAL_CLEANUP")


def spoil_unset_fields(wc: Any) -> None:
    """Overwrite the fields of a completion that a card leaves unset; see ibv_poll_cq(3)."""
    has_failed, is_receive = wc.status != WcStatus.SUCCESS, wc.opcode & WcOpcode.RECV
    if has_failed or not (is_receive or wc.opcode in _WITH_LENGTH):
        wc.byte_len = _SPOILED
    if has_failed:
        wc.opcode, wc.wc_flags = _SPOILED if is_receive else _SPOILED | WcOpcode.RECV, 0
    if has_failed or not is_receive:
        wc.src_qp = _SPOILED
    if not is_receive or not wc.wc_flags & (WcFlags.WITH_IMM | WcFlags.WITH_INV):
        wc.imm = _SPOILED


def require_slots(port: Port, engine: RoceEngine, index: int, works: RecordArray) -> None:
    """Raise ``QueueFullError`` unless sends fit beside those that no poll has reported."""
    qp = engine.qps.table[index]
    waiting = engine.cqs.waiting(int(qp.send_cq))
    unpolled = int(waiting["sends"][waiting["qp_num"] == qp.qpn].sum())
    if unpolled + qp.sq_tail - qp.sq_reported + len(works) <= qp.sq_size:
        return
    flags = (engine.qps.send_at(qp, at).send_flags for at in range(qp.sq_head, qp.sq_tail))
    will_free = unpolled or any(qp.sq_sig_all or each & SendFlags.SIGNALED for each in flags)
    if len(works) > qp.sq_size or not will_free:
        reason = stuck_send_queue(int(qp.sq_size), len(works))
        acts = (Act("posted", int(works[0].origin)),)
        port.device.watch.findings.add(reason._replace(acts=acts), port.device.name)
    raise QueueFullError("the send queue is full")


class Removal:
    """The loss of a context's card. Linux then destroys its objects, and answers with EIO."""

    def __init__(self, port: Port, events: EventQueue[AsyncEvent]) -> None:
        self.has_come = False
        self._port, self._events = port, events

    def strike(self, engine: RoceEngine) -> None:
        """Drop the context's requests, without a completion or an event."""
        self.has_come, port = True, self._port
        for number, events in list(port.qp_events.items()):
            if events is self._events:
                port.forget(port.qp_events, number)
                engine.qps.clear(number % len(engine.qps.table))

    def refuse(self, failed: str) -> None:
        """Fail a call that needs the card."""
        if self.has_come:
            raise PyverbsRDMAError(failed, errno.EIO)

    def refuse_destruction(self, failed: str) -> None:
        """Do the same unless a variable allows destruction; see ibv_open_device(3)."""
        if all(os.environ.get(name, "0") == "0" for name in _ALLOWING_DESTRUCTION):
            self.refuse(failed)
