"""The half in a worker, in the orders in which vLLM calls it."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray

from host_driver.integrations.vllm.plan import BlockRun, StepPlan
from host_driver.integrations.vllm.settings import ConnectorSettings
from host_driver.integrations.vllm.worker import WorkerSide
from tests.support.memory_cache import MemoryCache
from tests.support.small_engine import nothing
from tests.support.vllm_requests import FakeLink
from tests.support.waiting import wait_until

BLOCK_BYTES = 8


class StagedCache(MemoryCache):
    """A cache of one layer, with memory to copy through."""

    def __init__(self) -> None:
        super().__init__(BLOCK_BYTES)
        self.layers = {"layer": 0}

    def new_staging(self, num_bytes: int) -> NDArray[np.uint8]:
        return np.zeros((num_bytes // BLOCK_BYTES, BLOCK_BYTES), np.uint8)

    def written(self) -> Any:
        return nothing


class KeepingLink(FakeLink):
    """An agent that keeps what it is given."""

    def register(self, memory: object) -> None:
        """Any memory will do."""

    def store(self, keys: list[bytes], rows: NDArray[np.uint8]) -> Any:
        self.stored.update(zip(keys, (row.tobytes() for row in rows), strict=True))
        return type("Result", (), {"ok": np.ones(len(keys), np.bool_)})


@pytest.mark.parametrize("saves_first", [True, False], ids=["plain", "with a drafting model"])
def test_a_request_keeps_its_blocks_until_they_are_read(saves_first: bool) -> None:
    """With a drafting model vLLM asks who has ended before it has the blocks of the step saved.

    Blocks that it had back then were another request's when they were read.
    """
    cache, link = StagedCache(), KeepingLink()
    settings = ConnectorSettings(target="there:1", staging_bytes=64)
    worker = WorkerSide(link, cache, b"r" * 32, settings)  # type: ignore[arg-type]
    plan = StepPlan(saves=[BlockRun("a", [b"one", b"two"], [1, 2])], finished={"a", "b"})
    right = {cache.blocks[1].tobytes(), cache.blocks[2].tobytes()}
    ended: set[str] = set()

    def take(of: StepPlan) -> bool:
        ended.update(worker.take_ended(of)[0])
        if "a" in ended:
            cache.blocks[1:3] = 0  # another request reuses them
        return "a" in ended

    if saves_first:
        worker.begin_saves(plan)
        take(plan)
    else:
        assert not take(plan)
        worker.begin_saves(plan)
    assert "b" in ended
    wait_until(lambda: take(StepPlan()))
    worker.close()
    assert set(link.stored.values()) == right
