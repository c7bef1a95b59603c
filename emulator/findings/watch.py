"""``FailureWatch`` turns the failures of a run's transport engines into findings."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

from emulator.findings import requester, responder
from emulator.findings.ledger import Findings, Reason
from emulator.injection.injector import Injector
from emulator.roce.engine import RoceEngine
from emulator.roce.state import Failure
from emulator.wire.aeth import NakCode
from emulator.wire.gid import gid_of_halves
from kvlane.kernels.native.calls import Callbacks
from kvlane.transport.verbs.enums import WcStatus

_log = logging.getLogger(__name__)
_LAST_TRY_TIMEOUTS = 8
"""A try lasts up to four timeouts, and a busy NIC notices its end late."""


class FailureWatch:
    """Must outlive its devices. They call it with their lock held, before a queue pair fails."""

    def __init__(self, findings: Findings) -> None:
        self._findings = findings
        self._injectors: dict[RoceEngine, Injector] = {}
        self._callbacks = Callbacks()

    def add(self, device: str, engine: RoceEngine, faults: Injector) -> None:
        """Watch the transport engine of a device. What its ``faults`` cause is no finding."""
        self._injectors[engine] = faults
        engine.tell_failures(self._callbacks.add(partial(self._on_failure, device, engine)))

    def _on_failure(
        self, device: str, engine: RoceEngine, failure: int, qpn: int, code: int, _: int
    ) -> int:
        qp = engine.qps.table[qpn % len(engine.qps.table)]
        place = f"{device}, queue pair {qpn:#x}"
        try:
            if failure == Failure.SEND:
                self._add_send(engine, qp, WcStatus(code), place)
            else:
                self._findings.add(_reason_of(engine, qp, Failure(failure), code), place)
        except Exception:  # the program still gets its completion
            _log.exception("the failure on %s cannot be explained", place)
        return 0

    def _add_send(self, engine: RoceEngine, qp: Any, status: WcStatus, place: str) -> None:
        gid = gid_of_halves(qp.remote_hi, qp.remote_lo)
        owners = [each for each in self._injectors if gid in each.gids]
        peer = owners[0] if len(owners) == 1 else None
        if peer is not None and status in requester.REFUSALS:
            return  # the peer has added the cause
        if qp.injected_status and qp.injected_at == qp.sq_head:
            return
        if status == WcStatus.RETRY_EXC_ERR and self._is_injected(engine, qp, owners):
            self._injectors[engine].broken_qps.add(int(qp.qpn))
            return
        wr_id = int(engine.qps.oldest_send(qp).wr_id) % 2**64
        reason = requester.failed_send(engine, qp, status, peer)
        self._findings.add(reason, f"{place}, wr_id {wr_id}, {status.name}")

    def _is_injected(self, engine: RoceEngine, qp: Any, owners: list[RoceEngine]) -> bool:
        """Whether a fault has broken the peer, or has taken a port down for the last try."""
        last_try_s = _LAST_TRY_TIMEOUTS * int(qp.ack_timeout_ns) / 1e9
        return any(qp.remote_qpn in self._injectors[each].broken_qps for each in owners) or any(
            self._injectors[each].was_down(last_try_s) for each in (engine, *owners)
        )


def _reason_of(engine: RoceEngine, qp: Any, failure: Failure, code: int) -> Reason:
    if failure == Failure.REQUEST:
        return responder.refused_request(engine, qp, NakCode(code), engine.current_frame())
    if failure == Failure.DATAGRAM:
        return responder.unwritable_receive(engine, qp)
    if failure == Failure.RESPONSE:
        return responder.interrupted_read(qp, code)
    cause = f"a completion queue of {engine.cqs.table[code].depth} entries has overrun"
    return Reason("overrun", cause, "poll it sooner, or make it larger")
