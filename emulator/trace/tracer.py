"""Reports the transport engine's reactions to packets and timers as events.

Kernels cannot call Python, so the tracer compares counters and queue pair records before and after
each call, and parses the received and sent frames.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from emulator.roce._psn_kernels import psn_diff
from emulator.roce.engine import RoceEngine
from emulator.roce.state import ANSWER_NAK, ANSWER_NONE
from emulator.trace.events import (
    AckTimeout,
    Dropped,
    DuplicateRequest,
    NakReceived,
    NakSent,
    Retransmission,
    RnrNakReceived,
    RnrNakSent,
    StateChange,
)
from emulator.trace.packets import nak_code_name, opcode_name
from emulator.trace.reasons import nak_reason
from emulator.trace.sinks import Sink
from emulator.wire.aeth import RNR_TIMER_NS, Aeth, SyndromeClass
from emulator.wire.bth import Bth
from emulator.wire.errors import WireError
from emulator.wire.frames import Burst
from emulator.wire.opcode import OPERATION_MASK, Opcode, Transport
from kvlane.base.seams import Clock
from kvlane.transport.verbs.enums import QpState, QpType

DROP_COUNTERS = (
    "rx_runt",
    "rx_icrc_encapsulated",
    "rx_bad_header",
    "rx_unknown_qp",
    "rx_bad_pkey",
    "rx_bad_qkey",
    "rx_wrong_state",
    "rx_no_receive",
    "rx_too_long",
    "rx_uc_gap",
    "out_of_sequence",
)
"""The counters of dropped packets; ``rx_uc_gap`` counts UC messages abandoned after a loss."""
UC_DROP_COUNTERS = ("resp_remote_access_errors", "resp_invalid_request")
"""Counters that mean a drop only on UC; RC answers such a request with a NAK."""

_NAK_COUNTERS = ("packet_seq_err", "req_remote_access_errors", "req_remote_invalid_request")
_SENDING = (int(QpState.RTS), int(QpState.SQD), int(QpState.SQE))
_IMPLIED = "IMPLIED"
_RNR = "RNR"
_TIMEOUT = "TIMEOUT"
_POST = "post"
_MODIFY = "modify"
_PATH_IN_FRAME = ("dst_hi", "dst_lo", "dst_port", "src_port")
_PATH_IN_QP = ("remote_hi", "remote_lo", "remote_port", "source_port", "remote_qpn")
_Senders = dict[tuple[int, ...], list[Any]]


class Tracer:
    """An ``EngineObserver`` that attaches itself to a transport engine and reports to a sink."""

    def __init__(self, engine: RoceEngine, sink: Sink, clock: Clock) -> None:
        self._engine = engine
        self._table = engine.qps.table
        self._sink = sink
        self._clock = clock
        self._counters: dict[str, int] = {}
        self._states: NDArray[np.int64] = engine.qps.used.state.copy()
        """The last reported state of each queue pair."""
        self._numbers: NDArray[np.int64] = engine.qps.used.qpn.copy()
        """The QP numbers to which ``_states`` belongs."""
        self._before: Any = None
        """A copy of one ``QP`` record before a receive, or of all used ones before a transmit."""
        self._refusals: dict[int, str] = {}
        """The reason for each pending NAK, by queue pair index."""
        self._causes: dict[int, str] = {}
        """The cause of the last retransmission, by queue pair index."""
        engine.observe(self)

    def state_modified(self, index: int, before: QpState) -> None:
        """Report a modify, then other queue pairs that failed because it overran their CQ."""
        at_ns = self._clock()
        self._forget_destroyed()
        self._report_state(index, before, at_ns, _POST)
        self._report_state(index, self._engine.qps.state(index), at_ns, _MODIFY)
        self._report_states(at_ns, _MODIFY)
        self._refusals.pop(index, None)
        self._causes.pop(index, None)

    def _report_state(self, index: int, after: QpState, at_ns: int, cause: str) -> None:
        before = QpState(int(self._states[index]))
        if after != before:
            self._states[index] = int(after)
            qpn = self._engine.qps.number(index)
            self._sink(StateChange(at_ns=at_ns, qpn=qpn, before=before, after=after, cause=cause))

    def _report_states(self, at_ns: int, cause: str) -> None:
        """Report all state changes since the last report."""
        self._forget_destroyed()
        for index in np.flatnonzero(self._states != self._engine.qps.used.state).tolist():
            self._report_state(index, self._engine.qps.state(index), at_ns, cause)

    def _forget_destroyed(self) -> None:
        """Keep one entry for each used record, and reset those of destroyed queue pairs."""
        used = self._engine.qps.used
        known = min(len(used), len(self._states))
        is_same = (used.in_use[:known] != 0) & (used.qpn[:known] == self._numbers[:known])
        states = np.full(len(used), int(QpState.RESET), np.int64)
        states[:known][is_same] = self._states[:known][is_same]
        self._states = states
        self._numbers = used.qpn.copy()

    # Receiving

    def before_receive(self, burst: Burst, index: int) -> None:
        """Remember counters and the queue pair that the frame names."""
        self._remember()
        self._before = self._table[self._index_of(burst.payload(index))].copy()

    def after_receive(self, burst: Burst, index: int, now: int) -> None:
        """Report the effects of the frame."""
        payload = burst.payload(index)
        moved = self._moved()
        bth = _bth(payload)
        silent = UC_DROP_COUNTERS if self._before.kind == QpType.UC else ()
        for counter in (*DROP_COUNTERS, *silent):
            if counter in moved:
                qpn, psn = (None, None) if bth is None else (bth.dest_qp, bth.psn)
                self._sink(Dropped(at_ns=now, counter=counter, qpn=qpn, psn=psn))
        cause = "receive"
        qp_index = self._index_of(payload)
        if bth is not None and self._before.in_use and self._before.qpn == bth.dest_qp:
            answer = _answer(payload, bth)
            self._report_request(qp_index, bth, moved, now)
            cause = self._report_answer(qp_index, bth, answer, moved, now) or opcode_name(
                bth.opcode
            )
        self._report_states(now, cause)

    def _index_of(self, payload: bytes) -> int:
        """Return the index of the frame's destination queue pair."""
        return int.from_bytes(payload[5:8], "big") & (len(self._table) - 1)

    def _report_request(self, index: int, bth: Bth, moved: set[str], now: int) -> None:
        """Report a duplicate request, and save the reason for a newly scheduled NAK."""
        qp, before = self._table[index], self._before
        if "duplicate_request" in moved:
            opcode = opcode_name(bth.opcode)
            self._sink(DuplicateRequest(at_ns=now, qpn=bth.dest_qp, psn=bth.psn, opcode=opcode))
        if qp.answer == ANSWER_NAK and before.answer != ANSWER_NAK:
            aeth = Aeth(int(qp.answer_syndrome), 0)
            if aeth.syndrome_class is SyndromeClass.NAK:
                self._refusals[index] = nak_reason(
                    aeth.syndrome_value, before, bth.opcode, bth.psn, moved
                )

    def _report_answer(
        self, index: int, bth: Bth, aeth: Aeth | None, moved: set[str], now: int
    ) -> str:
        """Report a NAK that the requester acted on; return its name, or an empty string."""
        failed = self._before.state != QpState.ERR and self._table[index].state == QpState.ERR
        if "rnr_nak_retry_err" in moved and aeth is not None:
            self._causes[index] = _RNR
            self._sink(
                RnrNakReceived(
                    at_ns=now,
                    qpn=bth.dest_qp,
                    psn=bth.psn,
                    wait_ns=RNR_TIMER_NS[aeth.syndrome_value],
                    retries_left=int(self._table[index].rnr_retries_left),
                )
            )
            return _RNR
        code = ""
        if "implied_nak_seq_err" in moved:
            code = _IMPLIED
        elif aeth is not None and aeth.syndrome_class is SyndromeClass.NAK:
            acted = failed or any(counter in moved for counter in _NAK_COUNTERS)
            code = nak_code_name(aeth.syndrome_value) if acted else ""
        if code:
            self._causes[index] = code
            self._sink(NakReceived(at_ns=now, qpn=bth.dest_qp, psn=bth.psn, code=code))
        return code

    # Transmitting

    def before_transmit(self) -> None:
        """Remember counters and all queue pairs that may send."""
        self._remember()
        self._before = self._table[np.flatnonzero(self._engine.qps.used.in_use)]

    def after_transmit(self, burst: Burst, now: int) -> None:
        """Report expired timers, then retransmissions and NAKs."""
        timeouts = "local_ack_timeout_err" in self._moved()
        if timeouts:
            self._report_timeouts(now)
        self._report_states(now, _TIMEOUT if timeouts else "transmit")
        if burst.count:
            senders = self._senders()
            for index in range(burst.count):
                self._report_sent(senders, burst.payload(index), burst.frames[index], now)

    def _report_timeouts(self, now: int) -> None:
        for before in self._before:
            index = self._qp_index(before)
            qp = self._table[index]
            failed = before.retries_left <= 0 and qp.state == QpState.ERR
            due = 0 < before.ack_deadline <= now and before.state in _SENDING
            if due and (qp.retries_left < before.retries_left or failed):
                self._causes[index] = _TIMEOUT
                psn, left = int(before.una_psn), int(qp.retries_left)
                self._sink(AckTimeout(at_ns=now, qpn=int(qp.qpn), psn=psn, retries_left=left))

    def _qp_index(self, record: Any) -> int:
        return int(record.qpn) & (len(self._table) - 1)

    def _senders(self) -> _Senders:
        """Group the saved records of RC queue pairs by their path."""
        senders: _Senders = {}
        for qp in self._before:
            if qp.kind == QpType.RC and qp.state != QpState.RESET:
                path = tuple(int(qp[name]) for name in _PATH_IN_QP)
                senders.setdefault(path, []).append(qp)
        return senders

    def _may_have_sent(self, before: Any, bth: Bth) -> bool:
        if Opcode(bth.opcode).traits.is_request:
            after = self._table[self._qp_index(before)]
            from_oldest = psn_diff(bth.psn, int(before.una_psn)) >= 0
            return from_oldest and psn_diff(bth.psn, int(after.high_psn)) < 0
        if before.job_head < before.job_tail:
            return psn_diff(bth.psn, int(before.expected_psn)) < 0
        return bool(before.answer != ANSWER_NONE and before.answer_psn == bth.psn)

    def _report_sent(self, senders: _Senders, payload: bytes, frame: Any, now: int) -> None:
        bth = Bth.parse(payload)
        path = (*(int(frame[name]) for name in _PATH_IN_FRAME), bth.dest_qp)
        if bth.opcode & ~OPERATION_MASK != Transport.RC or path not in senders:
            return
        found = senders[path]
        if len(found) > 1:  # a frame does not name its sender, so only the PSN can tell
            found = [qp for qp in found if self._may_have_sent(qp, bth)]
        if not found:
            return
        before, opcode = found[0], Opcode(bth.opcode)
        if opcode.traits.is_request and psn_diff(bth.psn, int(before.high_psn)) < 0:
            qpn, cause = int(before.qpn), self._causes.get(self._qp_index(before), "")
            self._sink(
                Retransmission(at_ns=now, qpn=qpn, psn=bth.psn, opcode=opcode.name, cause=cause)
            )
        elif answer := _answer(payload, bth):
            self._report_refusal(before, bth, answer, now)

    def _report_refusal(self, before: Any, bth: Bth, aeth: Aeth, now: int) -> None:
        qpn = int(before.qpn)
        if aeth.syndrome_class is SyndromeClass.RNR_NAK:
            wait_ns = RNR_TIMER_NS[aeth.syndrome_value]
            self._sink(RnrNakSent(at_ns=now, qpn=qpn, psn=bth.psn, wait_ns=wait_ns))
        elif aeth.syndrome_class is SyndromeClass.NAK:
            index = self._qp_index(before)
            # A NAK without a saved reason comes from a READ whose region was deregistered.
            reason = self._refusals.pop(index, "the memory of a READ being answered has gone")
            code = nak_code_name(aeth.syndrome_value)
            self._sink(NakSent(at_ns=now, qpn=qpn, psn=bth.psn, code=code, reason=reason))

    # Comparing

    def _remember(self) -> None:
        # Posts have no callback, so any change since the last call came from a post.
        self._report_states(self._clock(), _POST)
        self._counters = self._engine.counters()

    def _moved(self) -> set[str]:
        """Return the names of the counters that changed since ``_remember``."""
        before = self._counters
        return {name for name, value in self._engine.counters().items() if value != before[name]}


def _bth(payload: bytes) -> Bth | None:
    try:
        return Bth.parse(payload)
    except WireError:
        return None


def _answer(payload: bytes, bth: Bth) -> Aeth | None:
    """The AETH of an acknowledgement."""
    if bth.opcode != Opcode.RC_ACKNOWLEDGE or len(payload) < Bth.NBYTES + Aeth.NBYTES:
        return None
    return Aeth.parse(payload[Bth.NBYTES :])
