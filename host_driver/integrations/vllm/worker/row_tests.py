"""Tests a device's blocks for NaN once they are in host memory, in threads of their own.

A kernel on the device would wait for the model's kernels, and hold up each save.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.mover.jobs import Wait
from host_driver.integrations.nonfinite import FloatLayout
from kvlane.base.system.processors import usable_processors
from kvlane.limits import MAX_TESTING_THREADS

_LEAST_PART_BYTES = 8 << 20
"""Each part takes the GIL from the model for about 0.1 ms."""


class RowTests:
    """The threads start with the first tests, and end with this object."""

    def __init__(self, threads: int = 0) -> None:
        self._count = threads or min(usable_processors(), MAX_TESTING_THREADS)
        self._threads = ThreadPoolExecutor(self._count, "kvlane-test")

    def begin(
        self,
        copied: Wait,
        floats: FloatLayout,
        rows: NDArray[np.uint8],
        nonfinite: NDArray[np.bool_],
    ) -> Wait:
        """Mark the first row with NaN or infinity, after ``copied`` has returned."""

        def test(part: slice) -> None:
            copied()
            nonfinite[part][floats.count_finite(rows[part]) :] = True

        count = min(-(-rows.nbytes // _LEAST_PART_BYTES), self._count)
        step = -(-len(rows) // count)
        parts = (slice(start, start + step) for start in range(0, len(rows), step))
        tests = [self._threads.submit(test, part) for part in parts]

        def wait() -> None:
            for each in tests:
                each.result()

        return wait
