"""End an outage: give the pool's deletions and blocks to the agent, and then switch to it.

Callers use the pool meanwhile, so the agent gets each deletion before any later call.
"""

from __future__ import annotations

import logging
import threading
from typing import Any

import numpy as np

from host_driver.connection.session import Session
from host_driver.connection.switch import LOSSES, Switch
from host_driver.fallback.pool import Change, HostPool
from host_driver.operations.base import Operation
from kvlane.capsule import KeyStatus

_SETTLED = (KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.NOT_FOUND)
_logger = logging.getLogger(__name__)


class _SentBatch:
    """A batch of changes on its way to the agent."""

    def __init__(self, session: Session, batch: list[Change]) -> None:
        keys, blocks = [each[0] for each in batch], [each[2] for each in batch]
        self.batch, self._stores, self.ended = batch, any(blocks), threading.Event()
        self._operation: Operation[Any] = (
            session.store(keys, blocks) if self._stores else session.delete(keys)
        )
        self._operation.when_ended(self.ended.set)
        session.start(self._operation)

    def conclude(self, switch: Switch, pool: HostPool) -> None:
        """Wait for the answer, and count it. Raises one of ``LOSSES``."""
        self.ended.wait()
        if isinstance(self._operation.error, LOSSES):
            raise self._operation.error
        result = self._operation.result()
        taken = int(np.isin(result.statuses if self._stores else result, _SETTLED).sum())
        with switch.lock:
            pool.note_sent(self.batch)
            switch.health.handed_blocks += taken if self._stores else 0
            switch.health.refused_changes += len(self.batch) - taken
        if taken < len(self.batch) and not self._stores:
            _logger.warning(
                "kvlane: the agent has not confirmed %d deletions of the outage (%s); repeat them",
                len(self.batch) - taken,
                self._operation.error or "ABORTED",
            )


def hand_over(switch: Switch, session: Session, longest_hold_s: float) -> None:
    """Send all changes, and then the callers, to ``session``. Raises one of ``LOSSES``."""
    if (pool := switch.pool) is None:
        return _switch_to(switch, session)
    allowance = 2 * pool.unsent_changes
    try:
        while not switch.why_closed:
            with switch.lock:
                if not pool.unsent_changes:
                    return _switch_to(switch, session)
                # Callers may store faster than the agent takes blocks; the handover must end.
                pool.takes_blocks = allowance > 0
                sent = _SentBatch(session, pool.next_blocks() or pool.next_deletions())
                # Callers wait briefly for the last batch, so that they cannot add to it.
                is_last = len(sent.batch) == pool.unsent_changes
                if is_last and sent.ended.wait(longest_hold_s):
                    sent.conclude(switch, pool)
                    return _switch_to(switch, session)
            sent.conclude(switch, pool)
            allowance -= len(sent.batch)
    finally:
        pool.takes_blocks = True
    return None


def _switch_to(switch: Switch, session: Session) -> None:
    with switch.lock:
        if switch.why_closed or switch.candidate is not session:
            return
        if switch.pool is not None:
            switch.pool.clear()
        switch.use(session)
    if switch.health.outages:
        _logger.warning("kvlane: using the agent again")
