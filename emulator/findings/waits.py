"""Explains a program that makes no progress: what it waits for, and why that cannot come."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from emulator.findings.reasons import WAIT, Act, Reason
from emulator.findings.requester import change_of_peer, name_of_send, peer_fault
from emulator.roce.engine import RoceEngine
from emulator.roce.state import ARM_NEXT, ARM_NONE, ARM_SOLICITED
from kvlane.transport.verbs.enums import QpState, QpType

_MOST_QPS = 4
"""The queue pairs that are explained for each cause, since thousands may wait alike."""
_NOT_WOKEN = {
    ARM_NONE: ("is not armed", "call ibv_req_notify_cq after each event, and then poll"),
    ARM_NEXT: ("was armed after they came", "poll until it is empty after ibv_req_notify_cq"),
    ARM_SOLICITED: (
        "is armed only for later solicited ones",
        "send with IBV_SEND_SOLICITED, or arm it for all; poll after arming",
    ),
}


class QueueUse(NamedTuple):
    """The way in which a program waits for a completion queue."""

    cq: int
    unpolled: int
    poller: int
    """The origin of a poll that has found it empty since its last completion, or 0."""
    sleeper: int
    """The origin of a call that waits for an event of its channel now, or 0."""
    arming: int
    has_channel: bool
    """With one, the program may wait for its descriptor, which no verb shows."""


class Waits:
    """The waits of one program on one device."""

    def __init__(
        self, engine: RoceEngine, qps: Sequence[int], peer_of: Callable[[Any], RoceEngine | None]
    ) -> None:
        self._engine, self._peer_of = engine, peer_of
        self._qps = engine.qps.table[list(qps)]

    def explain(self, uses: Sequence[QueueUse]) -> Iterator[tuple[Reason, str]]:
        """Yield each note with the name of its queue."""
        qps = self._qps
        for qp in qps[qps.sq_head < qps.sq_tail][:_MOST_QPS]:
            if reason := self._stuck_send(qp):
                yield reason, f"queue pair {int(qp.qpn):#x}"
        for use in uses:
            for cause, remedy, *acts in self._causes(use, uses):
                waiter = Act("awaited", use.sleeper or use.poller)
                if not waiter.origin:
                    waiter = Act("queue created", self._engine.cqs.table[use.cq].origin)
                yield Reason(WAIT, cause, remedy, (waiter, *acts)), f"completion queue {use.cq}"

    def _stuck_send(self, qp: Any) -> Reason | None:
        send, peer = self._engine.qps.send_at(qp, qp.sq_head), self._peer_of(qp)
        subject, target = name_of_send(send), f"queue pair {int(qp.remote_qpn):#x}"
        acts = Act("posted", send.origin), change_of_peer(qp, peer)
        if qp.met_rnr:
            cause = f"{subject} finds no receive at {target}, and rnr_retry 7 tries for ever"
            return Reason(WAIT, cause, "post a receive there", acts)
        if qp.state == QpState.SQD:
            remedy = "move the queue pair to RTS"
            if qp.stops_at_bad_field:
                remedy = f"call mlx5dv_mkey_check, cancel a wrong block's response, and {remedy}"
            return Reason(WAIT, f"{subject} waits in SQD", remedy, acts[:1])
        if not send.assigned:
            return None
        cause = f"{subject} gets no answer from {target}"
        if peer is not None and (fault := peer_fault(qp, peer)):
            return Reason(WAIT, f"{cause}, {fault.cause}", fault.remedy, acts)
        if qp.ack_timeout_ns:
            return None
        return Reason(WAIT, f"{cause}, and timeout 0 waits for ever", "set a timeout", acts)

    def _causes(self, use: QueueUse, uses: Sequence[QueueUse]) -> Iterator[tuple[Any, ...]]:
        if use.unpolled:
            if use.sleeper or use.has_channel:
                state, remedy = _NOT_WOKEN[use.arming]
                yield f"{use.unpolled} completions are unpolled, and their queue {state}", remedy
            return
        if not (use.poller or use.sleeper or use.arming != ARM_NONE):
            return
        start, qps = "a program waits for a completion, but", self._qps
        senders, receivers = qps[qps.send_cq == use.cq], qps[qps.recv_cq == use.cq]
        if (senders.sq_head < senders.sq_tail).any():
            return
        silent = senders[senders.sq_reported < senders.sq_head]
        for qp in silent[:_MOST_QPS]:
            cause = f"{start} its last {qp.sq_head - qp.sq_reported} sends are done and unsignaled"
            last = Act("posted", self._engine.qps.send_at(qp, qp.sq_head - 1).origin)
            yield cause, "to await a send, post it with IBV_SEND_SIGNALED", last
        ready = receivers[(receivers.rq_head < receivers.rq_tail) | (receivers.srq >= 0)]
        for qp in ready[:_MOST_QPS]:
            posted = 0 if qp.srq >= 0 else self._engine.qps.next_receive(qp).origin
            yield *self._no_message(qp), Act("receive posted", posted)
        others = [each for each in uses if each.unpolled]
        if use.poller or use.sleeper:
            if others:
                cause = f"{start} {others[0].unpolled} lie unpolled in another queue"
                created = Act("that queue created", self._engine.cqs.table[others[0].cq].origin)
                yield cause, f"poll completion queue {others[0].cq} too", created
            elif not len(silent) and not len(ready):
                yield f"{start} no send and no receive of its queue is outstanding", "post one"

    def _no_message(self, qp: Any) -> tuple[str, str]:
        start = f"a program waits for a message on queue pair {int(qp.qpn):#x}"
        if qp.state in (QpState.RESET, QpState.INIT, QpState.ERR):
            return f"{start}, which is in {QpState(qp.state).name}", "it receives in RTR and RTS"
        if qp.kind != QpType.RC:
            dropped = "without RC, one that comes early or does not fit is dropped"
            return start, f"an idle server looks so too; {dropped}"
        peer = self._peer_of(qp)
        if peer is None:
            return start, "an idle server looks so too; its peer is not in this run"
        sender = f"{start} from queue pair {int(qp.remote_qpn):#x}"
        if fault := peer_fault(qp, peer):
            return f"{sender}, {fault.cause}", "a receive never times out, so watch the connection"
        theirs = peer.qps.table[qp.remote_qpn % len(peer.qps.table)]
        if theirs.sq_head < theirs.sq_tail:
            return f"{sender}, whose sends are stuck", "see the note on those"
        remedy = "an idle server looks so too; a WRITE without immediate data takes no receive"
        return f"{sender}, which has no send outstanding", remedy


def waiting_call(line: str, origin: int) -> Reason:
    """Explain a call that waits, by a line with the cause and the remedy."""
    return Reason(WAIT, line, "", (Act("called", origin),))


def lost_card(origin: int) -> Reason:
    """Explain a completion queue whose card was reset or removed."""
    cause = "a completion queue has lost its card, so nothing completes, not even by a flush"
    remedy = "close the device at IBV_EVENT_DEVICE_FATAL"
    return Reason(WAIT, cause, remedy, (Act("created", origin),))
