"""The part of a block's name that stands for the weights after a reset of the cache.

After a reset the workers take a checksum of their weights, and the epoch follows from it:

| weights | reset | epoch |
| --- | --- | --- |
| as before | by a sleep or a pause | stays |
| as before | asked for while serving | random, because the user wants the blocks hidden |
| changed | any | their checksum, or empty for those of the start |
| any | with blocks in use | random, because vLLM keeps blocks of the former weights |
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from hashlib import blake2b

from host_driver.integrations.vllm.plan import WeightsReport

_EPOCH_BYTES = 16


def private_epoch() -> bytes:
    """Return an epoch that no other engine has."""
    return os.urandom(_EPOCH_BYTES)


class Epoch:
    """Follows the resets of one engine."""

    def __init__(self, workers: int) -> None:
        self._workers = workers
        self.suffix = b""
        self.is_known = True
        """False from a reset until all workers have reported."""
        self._checksum = b""
        self._must_hide = False
        self._resets = 0
        self._asked = 0
        self._reports: dict[tuple[int, int], bytes] = {}

    def reset(self, *, hides: bool) -> None:
        """Note a reset; ``hides`` hides the stored blocks even if the weights stay."""
        self._resets += 1
        self._reports.clear()
        self._must_hide |= hides
        self.is_known = False

    def make_private(self) -> None:
        """Take an epoch that no other engine has, until the weights change."""
        self.suffix, self.is_known = private_epoch(), True
        self._resets += 1
        # No worker has seen the weights of this epoch, so it must end with the next reset.
        self._must_hide = True

    def take_question(self) -> int:
        """Return the number of the reset that the workers must report on, once; else 0."""
        is_new = not self.is_known and self._asked != self._resets
        self._asked = self._resets
        return self._resets if is_new else 0

    def hear(self, reports: Iterable[WeightsReport]) -> None:
        """Record the workers' reports, and set the epoch with the last."""
        for report in reports:
            if report.reset == self._resets:
                self._reports[report.rank] = report.checksum
        if self.is_known or len(self._reports) < self._workers:
            return
        checksum = _checksum_of([each for _, each in sorted(self._reports.items())])
        if checksum != self._checksum:
            self.suffix = self._checksum = checksum
        elif self._must_hide:
            self.suffix = private_epoch()
        self.is_known, self._must_hide = True, False


def _checksum_of(ranks: list[bytes]) -> bytes:
    if not any(ranks):
        return b""
    return blake2b(repr(ranks).encode(), digest_size=_EPOCH_BYTES).digest()
