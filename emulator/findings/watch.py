"""``DeviceWatch`` turns the failures, races and waits of a run's devices into findings."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Hashable, Sequence
from functools import partial
from typing import Any

from emulator.findings import races, requester, responder
from emulator.findings.ledger import Findings
from emulator.findings.reasons import Act, Reason
from emulator.findings.waits import QueueUse, Waits, lost_card
from emulator.injection.injector import Injector
from emulator.roce.engine import RoceEngine
from emulator.roce.state import Failure, Step
from emulator.sanitizer.nic_sanitizer import HeldSends, MemoryCalls, NicSanitizer
from emulator.sanitizer.state import Mistake
from emulator.wire.aeth import NakCode
from emulator.wire.gid import gid_of_halves
from kvlane.kernels.native.calls import Callbacks
from kvlane.transport.verbs.enums import WcStatus

_log = logging.getLogger(__name__)
_LAST_TRY_TIMEOUTS = 8
"""A try lasts up to four timeouts, and a busy NIC notices its end late."""
_SPOIL_S = 1.0
"""The longest wait of a post for its peer's device."""
LOOK_EVERY_S = 1.0
STALL_S = 5.0
"""A program's waits are explained after so long without progress."""
ENDED_STALL_S = 0.5
"""The same for one that has ended abruptly. It may have crashed in mid-work instead."""
_PROGRESS_FIELDS = ("sq_head", "sq_tail", "una_psn", "rq_tail", "expected_psn")


class DeviceWatch:
    """Must outlive its devices. They call it with their lock held."""

    has_joined = False
    """Whether the run has begun in a parent, of which this process is no fork."""

    def __init__(self, ignore: str = "") -> None:
        self.findings = Findings(ignore)
        self._names: dict[RoceEngine, str] = {}
        self._injectors: dict[RoceEngine, Injector] = {}
        self._sanitizers: dict[RoceEngine, NicSanitizer] = {}
        self._spoilers: dict[RoceEngine, Callable[[HeldSends], None]] = {}
        self._callbacks = Callbacks()
        self._waiting = threading.Lock()
        """Only one device waits for another, since each holds its own lock meanwhile."""

    def add(self, device: str, engine: RoceEngine, faults: Injector) -> None:
        """Watch the transport engine of a device. What its ``faults`` cause is no finding."""
        self._names[engine], self._injectors[engine] = device, faults
        engine.tell_failures(self._callbacks.add(_guarded(partial(self._on_failure, engine))))

    def sanitize(
        self,
        engine: RoceEngine,
        memory: MemoryCalls,
        seed: int,
        spoil: Callable[[HeldSends], None],
        poster_of: Callable[[int], tuple[int, int]],
    ) -> NicSanitizer:
        """Put a sanitizer between a watched transport engine and its memory.

        ``spoil`` calls its ``spoil_targets`` with the engine's lock, for another device.
        """
        calls = (partial(each, engine) for each in (self._on_mistake, self._on_hold))
        on_mistake, on_hold = (self._callbacks.add(_guarded(each)) for each in calls)
        self._spoilers[engine] = spoil
        sanitizer = NicSanitizer(engine, memory, on_mistake, on_hold, seed, poster_of)
        self._sanitizers[engine] = sanitizer
        return sanitizer

    def hints(self) -> list[str]:
        """Return the facts that may explain a failed program without being mistakes."""
        hints = self.findings.probes()
        if self.findings.texts():
            return hints
        if any(each.has_delayed_targets for each in self._sanitizers.values()):
            hints.append(
                "the sanitizer has kept the payload of receives, READs and atomics back until "
                "their completions were polled; if data was wrong, look for an earlier read, "
                "whose line -fsanitize=address names, or for a READ's source that changed early"
            )
        if any(each.has_relaxed_writes for each in self._sanitizers.values()):
            hints.append(
                "the sanitizer has reordered WRITEs to regions with relaxed ordering; if data was "
                "wrong, wait for a completion, or keep the flag in an ordinary region"
            )
        return hints

    def explain_waits(
        self, engine: RoceEngine, qps: Sequence[int], uses: Sequence[QueueUse]
    ) -> None:
        """Add notes on the queue pairs and the completion queues of one program."""
        for reason, queue in Waits(engine, qps, self._peer_of).explain(uses):
            self.findings.add(reason, f"{self._names[engine]}, {queue}")

    def explain_lost_card(self, engine: RoceEngine, cq: int) -> None:
        """Add the note for a program that keeps a queue of a card that has gone."""
        self.findings.add(lost_card(int(engine.cqs.table[cq].origin)), self._names[engine])

    def _owners_of_peer(self, qp: Any) -> list[RoceEngine]:
        return self._owners_of(gid_of_halves(qp.remote_hi, qp.remote_lo))

    def _owners_of(self, gid: bytes) -> list[RoceEngine]:
        return [each for each in list(self._names) if gid in each.gids]

    def _peer_of(self, qp: Any) -> RoceEngine | None:
        owners = self._owners_of_peer(qp)
        return owners[0] if len(owners) == 1 else None

    def _add(self, engine: RoceEngine, qp: Any, reason: Reason, more: str = "") -> None:
        acts = reason.acts + _acts_on_region(engine, reason.key)
        place = f"{self._names[engine]}, queue pair {int(qp.qpn):#x}{more}"
        self.findings.add(reason._replace(acts=acts), place)

    def _with_peers_post(self, qp: Any, psn: int, reason: Reason) -> Reason:
        peer = self._peer_of(qp)
        origin = 0 if peer is None else peer.qps.origin_of_packet(int(qp.remote_qpn), psn)
        return reason._replace(acts=(Act("posted", origin), *reason.acts))

    def _on_mistake(self, engine: RoceEngine, code: int, step: int, qpn: int, detail: int) -> None:
        qp = engine.qps.table[qpn % len(engine.qps.table)]
        reason = races.race(engine, qp, Mistake(code), Step(step), detail)
        if step in (Step.WRITE, Step.ACCESS) and code != Mistake.CHANGED_TARGET:
            reason = self._with_peers_post(qp, int(qp.expected_psn), reason)
        self._add(engine, qp, reason)

    def _on_hold(self, engine: RoceEngine, qpn: int, waits: int, *_: int) -> None:
        qp = engine.qps.table[qpn % len(engine.qps.table)]
        for held in self._sanitizers[engine].held_sends(qp):
            peers = self._owners_of(held.gid)
            if peers == [engine]:
                self._sanitizers[engine].spoil_targets(held)
            elif len(peers) == 1 and (spoil := self._spoilers.get(peers[0])):
                thread = threading.Thread(target=spoil, args=(held,), daemon=True)
                thread.start()
                if waits and self._waiting.acquire(blocking=False):
                    thread.join(_SPOIL_S)
                    self._waiting.release()

    def _on_failure(self, engine: RoceEngine, failure: int, qpn: int, code: int, _: int) -> None:
        qp = engine.qps.table[qpn % len(engine.qps.table)]
        if failure == Failure.SEND:
            self._add_send(engine, qp, WcStatus(code))
            return
        if failure == Failure.REQUEST:
            reason = responder.refused_request(engine, qp, NakCode(code), engine.current_frame())
            reason = self._with_peers_post(qp, int(qp.expected_psn), reason)
        elif failure == Failure.RESPONSE:
            psn = int(engine.qps.oldest_job(qp).psn)
            reason = self._with_peers_post(qp, psn, responder.interrupted_read(engine, qp, code))
        elif failure == Failure.DATAGRAM:
            reason = responder.unwritable_receive(engine, qp)
        else:
            cq = engine.cqs.table[code]
            cause = f"a completion queue of {cq.depth} entries has overrun"
            acts = (Act("created", cq.origin),)
            reason = Reason("overrun", cause, "poll it sooner, or make it larger", acts)
        self._add(engine, qp, reason)

    def _add_send(self, engine: RoceEngine, qp: Any, status: WcStatus) -> None:
        peer = self._peer_of(qp)
        if peer is not None and status in requester.REFUSALS:
            return  # the peer has added the cause
        if qp.injected_status and qp.injected_at == qp.sq_head:
            return
        if status == WcStatus.RETRY_EXC_ERR and self._is_injected(engine, qp):
            self._injectors[engine].broken_qps.add(int(qp.qpn))
            return
        send = engine.qps.send_at(qp, qp.sq_head)
        acts = [Act("posted", send.origin)]
        if status in (WcStatus.RETRY_EXC_ERR, WcStatus.RNR_RETRY_EXC_ERR):
            acts.append(requester.change_of_peer(qp, peer))
        reason = requester.failed_send(engine, qp, status, peer)._replace(acts=tuple(acts))
        ends = (self._injectors[each] for each in (engine, *self._owners_of_peer(qp)))
        if reason.kind == "no_answer" and any(each.has_lost_packets() for each in ends):
            self.findings.add_refusal(f"{reason.cause}, and --faults drops packets", is_probe=True)
            return
        self._add(engine, qp, reason, f", wr_id {int(send.wr_id) % 2**64}, {status.name}")

    def _is_injected(self, engine: RoceEngine, qp: Any) -> bool:
        """Whether a fault has broken the peer, or has taken a port down for the last try."""
        owners = self._owners_of_peer(qp)
        last_try_s = _LAST_TRY_TIMEOUTS * int(qp.ack_timeout_ns) / 1e9
        return any(qp.remote_qpn in self._injectors[each].broken_qps for each in owners) or any(
            self._injectors[each].was_down(last_try_s) for each in (engine, *owners)
        )


class StallClock:
    """Tells how long the queues of one program have stood still."""

    def __init__(self) -> None:
        self._progress: Hashable = None
        self._since_s = 0.0
        self._is_told = False

    def still_s(
        self, engine: RoceEngine, qps: Sequence[int], uses: Sequence[QueueUse], now_s: float
    ) -> float:
        """Look at the queues, and return the time since the first look that found them so."""
        sums = [int(engine.qps.table[name][list(qps)].sum()) for name in _PROGRESS_FIELDS]
        progress = *sums, *((use.unpolled, use.sleeper) for use in uses)
        if progress != self._progress:
            self._progress, self._since_s, self._is_told = progress, now_s, False
        return now_s - self._since_s

    def has_stalled(
        self, engine: RoceEngine, qps: Sequence[int], uses: Sequence[QueueUse], now_s: float
    ) -> bool:
        """Look at the queues. Return True once for each stall of ``STALL_S``."""
        is_new = self.still_s(engine, qps, uses, now_s) >= STALL_S and not self._is_told
        self._is_told |= is_new
        return is_new


def _acts_on_region(engine: RoceEngine, key: int) -> tuple[Act, ...]:
    if not key:
        return ()
    if (region := engine.regions.find(key)) is None:
        return (Act("deregistered", engine.regions.deregistered.get(key, 0)),)
    loss = "unmapped" if region.unmapped_to else "freed"
    return Act(loss, region.loss_origin), Act("registered", region.origin)


def _guarded(explain: Callable[[int, int, int, int], None]) -> Callable[..., int]:
    def callback(first: int, second: int, third: int, fourth: int) -> int:
        try:
            explain(first, second, third, fourth)
        except Exception:  # the program still gets its completion
            _log.exception("a mistake cannot be explained")
        return 0

    return callback
