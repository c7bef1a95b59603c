"""A RETRIEVE's search, when another writer is already bringing its blocks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from dpu_agent.cache.store import empty_store
from dpu_agent.cluster import commands
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.data.remote.deferred import DeferredCommand
from kvlane.capsule import KeyStatus, Opcode


@pytest.mark.parametrize(("unmoved", "fetches"), [(1, 1), (0, 4)], ids=["written", "evicted"])
def test_only_a_block_that_was_lost_is_fetched_again_at_once(
    unmoved: int, fetches: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands, "_AWAIT_WRITER_NS", 100 * SECOND)
    missing_counts, searches = [1, 1, 1, 1, 0], []

    @contextmanager
    def kept(keys: np.ndarray) -> Iterator[np.ndarray]:
        yield keys[: missing_counts.pop(0)]

    async def search(*_: object) -> Any:
        statuses = np.full(1, KeyStatus.OK, np.uint8)
        searches.append(SimpleNamespace(statuses=statuses, unmoved=unmoved, without_room=()))
        return searches[-1]

    edge, store = Mock(search=search, now_ns=time.monotonic_ns), empty_store()
    edge.node.settings.call_timeout_ms = 100_000
    keys, execute = np.zeros((1, 32), np.uint8), Mock(return_value=Future())
    command = DeferredCommand(Opcode.RETRIEVE, keys, 0, Mock(), time.monotonic_ns(), False)
    own = Mock(kept=kept, store=store, exist=store.exist, is_readable=lambda _: np.zeros(1, bool))
    parts = {name: Mock() for name in ("deletions", "copies", "intake")}
    commands.Commands(edge, own=own, **parts).take(command, execute)
    asyncio.run(edge.spawn.call_args.args[0])
    assert (len(searches), missing_counts, execute.call_count) == (fetches, [], 1)
