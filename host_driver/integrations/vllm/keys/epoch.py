"""The part of a block's name that stands for the weights, which may change while an engine runs.

Whenever they may have changed, the workers take a checksum of them, and the epoch follows:

| weights | vLLM's cache | epoch |
| --- | --- | --- |
| as before | emptied, or kept | stays |
| as before | reset with the connector's while serving | random: the user wants the blocks hidden |
| changed | emptied | their checksum, or empty for those of the start |
| changed or unknown | kept | random, because requests may read blocks of the former weights |

The name of the model's folders precedes the epoch.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from enum import Enum, auto
from hashlib import blake2b

from host_driver.integrations.vllm.protocol.plan import WeightsReport

_EPOCH_BYTES = 16

_logger = logging.getLogger(__name__)


class _State(Enum):
    KNOWN = auto()
    """The workers have reported since the last event."""
    KEPT = auto()
    """A report is due, and vLLM's cache has blocks from before it."""
    EMPTIED = auto()
    """A report is due, and no request runs until it has come."""


_AFTER_DOUBT = {_State.KNOWN: _State.KEPT, _State.KEPT: _State.KEPT, _State.EMPTIED: _State.EMPTIED}


def private_epoch() -> bytes:
    """Return an epoch that no other engine has."""
    return os.urandom(_EPOCH_BYTES)


class Epoch:
    """Follows the weights of one engine."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self._folder_names = [b""] * workers
        self._folders = b""
        self._weights = b""
        self._state = _State.KNOWN
        self._must_hide = False
        """Whether the user has reset the connector's cache since the last verdict."""
        self._has_changed = False
        """Whether a worker has reported other weights since the last verdict."""
        self._is_mixed = False
        """Whether this epoch may have blocks of several sets of weights."""
        self._question = self._asked = 0
        self._checksums: dict[tuple[int, int], bytes] = {}
        """The last report of each rank."""
        self._answered: set[tuple[int, int]] = set()

    @property
    def suffix(self) -> bytes:
        """Appended to each block's name."""
        return self._folders + self._weights

    @property
    def has_folder_names(self) -> bool:
        """False while a worker hashes the model's folders. No request is cached until then."""
        return len(self._folder_names) == self._workers

    def await_folder_names(self) -> None:
        """Expect the name of the model's folders from each worker."""
        self._folder_names = []

    def add_folder_names(self, names: Iterable[bytes]) -> None:
        """Record the names from some workers. Their hosts may have different copies."""
        self._folder_names += names
        self._folders = b"".join(sorted(set(self._folder_names)))

    @property
    def is_known(self) -> bool:
        """False from an event until all workers have reported."""
        return self._state is _State.KNOWN

    def reset(self, *, hides: bool) -> None:
        """Note that vLLM's cache is empty. ``hides`` hides the blocks even of unchanged weights."""
        self._must_hide |= hides
        self._enter(_State.EMPTIED)

    def doubt(self) -> None:
        """Note that the weights may have changed without a reset."""
        self._enter(_AFTER_DOUBT[self._state])

    def make_private(self) -> None:
        """Note a reset that vLLM's cache has not followed."""
        self._hide("its cache was reset while blocks were in use")
        self._enter(_State.KNOWN)
        # No worker has seen the weights of this epoch, so it must end with the next report.
        self._must_hide = True

    def take_question(self) -> int:
        """Return the number under which the workers must report, once; else 0."""
        is_new = not self.is_known and self._asked != self._question
        self._asked = self._question
        return self._question if is_new else 0

    @property
    def is_asked(self) -> bool:
        """Whether the reports for a question that was taken are still due."""
        return not self.is_known and self._asked == self._question

    def as_reports(self, checksums: Iterable[bytes]) -> list[WeightsReport]:
        """Let each worker report a whole server's checksums. Only the last one is an answer."""
        *earlier, last = checksums
        told = [(0, each) for each in earlier] + [(self._question, last)]
        ranks = [(0, worker) for worker in range(self._workers)]
        return [WeightsReport(number, rank, each) for number, each in told for rank in ranks]

    def hear(self, reports: Iterable[WeightsReport]) -> None:
        """Record the workers' reports, and set the epoch with the last."""
        for report in reports:
            # A late report counts too, because a step has run with its weights.
            self._has_changed |= report.checksum != self._checksums.get(report.rank, b"")
            self._checksums[report.rank] = report.checksum
            if report.reset == self._question:
                self._answered.add(report.rank)
        if not self.is_known and len(self._answered) == self._workers:
            self._judge()

    def _judge(self) -> None:
        if self._state is _State.KEPT and self._has_changed:
            self._hide("its weights have changed without a reset")
            self._is_mixed = True
        elif self._state is _State.EMPTIED and (self._has_changed or self._is_mixed):
            self._weights = _checksum_of([each for _, each in sorted(self._checksums.items())])
            self._is_mixed = False
        elif self._must_hide:
            self._hide("its cache was reset, and its weights are the same")
        self._state, self._must_hide, self._has_changed = _State.KNOWN, False, False

    def _enter(self, state: _State) -> None:
        self._state = state
        self._question += 1
        self._answered.clear()

    def _hide(self, cause: str) -> None:
        self._weights = private_epoch()
        _logger.warning(
            "kvlane: this engine now shares no blocks, because %s; it shares again after a "
            "restart, or after a reset for new weights",
            cause,
        )


def _checksum_of(ranks: list[bytes]) -> bytes:
    if not any(ranks):
        return b""
    return blake2b(repr(ranks).encode(), digest_size=_EPOCH_BYTES).digest()
