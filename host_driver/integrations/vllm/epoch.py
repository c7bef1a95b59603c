"""The part of a block's name that stands for the weights, which may change while an engine runs.

After a reset or a pause the workers take a checksum of their weights, and the epoch follows:

| weights | vLLM's cache | epoch |
| --- | --- | --- |
| as before | emptied by a sleep, or kept over a pause | stays |
| as before | reset while serving | random, because the user wants the blocks hidden |
| changed | emptied | their checksum, or empty for those of the start |
| changed or unknown | kept | random, because requests may read blocks of the former weights |
"""

from __future__ import annotations

import logging
import os
from collections.abc import Iterable
from hashlib import blake2b

from host_driver.integrations.vllm.plan import WeightsReport

_EPOCH_BYTES = 16

_logger = logging.getLogger(__name__)


def private_epoch() -> bytes:
    """Return an epoch that no other engine has."""
    return os.urandom(_EPOCH_BYTES)


class Epoch:
    """Follows the resets and pauses of one engine."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self.suffix = b""
        self.is_known = True
        """False from a reset or a pause until all workers have reported."""
        self._checksum = b""
        """That of the last report."""
        self._must_hide = False
        self._keeps_blocks = False
        """Whether vLLM's cache has blocks from before the awaited report."""
        self._is_mixed = False
        """Whether this epoch may have blocks of other weights than those of the last report."""
        self._question = self._asked = 0
        self._reports: dict[tuple[int, int], bytes] = {}

    def reset(self, *, hides: bool) -> None:
        """Note that vLLM's cache is empty. ``hides`` hides the blocks even of unchanged weights."""
        self._must_hide |= hides
        self._keeps_blocks = False
        self._ask_anew()

    def resume(self) -> None:
        """Note the end of a pause, in which the weights may have changed without a reset."""
        self._keeps_blocks |= self.is_known
        self._ask_anew()

    def make_private(self) -> None:
        """Note a reset that vLLM's cache has not followed."""
        self._hide("its cache was reset while blocks were in use")
        self._question += 1
        # No worker has seen the weights of this epoch, so it must end with the next report.
        self.is_known = self._must_hide = True

    def take_question(self) -> int:
        """Return the number under which the workers must report, once; else 0."""
        is_new = not self.is_known and self._asked != self._question
        self._asked = self._question
        return self._question if is_new else 0

    def hear(self, reports: Iterable[WeightsReport]) -> None:
        """Record the workers' reports, and set the epoch with the last."""
        for report in reports:
            if report.reset == self._question:
                self._reports[report.rank] = report.checksum
        if self.is_known or len(self._reports) < self._workers:
            return
        checksum = _checksum_of([each for _, each in sorted(self._reports.items())])
        has_changed = checksum != self._checksum
        if has_changed and self._keeps_blocks:
            self._hide("its weights have changed without a reset")
            self._is_mixed = True
        elif (has_changed or self._is_mixed) and not self._keeps_blocks:
            self.suffix, self._is_mixed = checksum, False
        elif self._must_hide:
            self._hide("its cache was reset, and its weights are the same")
        self._checksum, self.is_known = checksum, True
        self._must_hide = self._keeps_blocks = False

    def _ask_anew(self) -> None:
        self._question += 1
        self._reports.clear()
        self.is_known = False

    def _hide(self, cause: str) -> None:
        self.suffix = private_epoch()
        _logger.warning(
            "kvlane: this engine now shares no blocks, because %s; it shares again after a "
            "restart, or after a reset for new weights",
            cause,
        )


def _checksum_of(ranks: list[bytes]) -> bytes:
    if not any(ranks):
        return b""
    return blake2b(repr(ranks).encode(), digest_size=_EPOCH_BYTES).digest()
