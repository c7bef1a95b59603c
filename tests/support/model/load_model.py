"""The model test's loads by a vLLM rank, with as many batches in flight as a fast link gets.

- Each block is right, or reported as missing.
- The missing blocks are the load's end.
"""

from contextlib import closing, contextmanager
from unittest.mock import patch

import numpy as np

from host_driver import Namespace
from host_driver.integrations.mover import order
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.staged_cache import MOST_LOADS
from tests.support.engines.small_engine import DEADLINE_MS, SmallRank
from tests.support.waiting import wait_until

COUNT = 160
SAVED = BlockRun("a", [b"%d" % n for n in range(COUNT)], list(range(COUNT)))
LOADED = BlockRun("b", SAVED.names, list(range(COUNT, 2 * COUNT)))


@contextmanager
def deep_rank(target, name="engine", **driver):
    """Yield a connected rank that takes its link for fast. All ranks have the same blocks."""
    with (
        patch.object(order, "LOADS_IN_FLIGHT_S", 1e6),
        closing(SmallRank(target, Namespace(name=name), DEADLINE_MS, **driver)) as rank,
    ):
        wait_until(lambda: rank.link.is_up)
        yield rank


def checked_load(rank):
    """Load the saved blocks, check the claims, and return the number that came."""
    saved, loaded = rank.cache.blocks[:COUNT], rank.cache.blocks[COUNT : 2 * COUNT]
    loaded[:] = 0
    missing = rank.load(LOADED)
    count = COUNT - len(missing)
    assert missing == set(LOADED.block_ids[count:]), "a load goes on behind a gap"
    assert np.array_equal(loaded[:count], saved[:count]), "a load has wrong bytes"
    if count == COUNT:
        assert rank._mover._loads._depth == MOST_LOADS
    return count


class LoadSteps:
    """The step of a ``Story`` in which an engine moves blocks. All members run during it."""

    def load_deeply(self):
        """Save at the oldest member, and load there and at the newest."""
        for entry in self._entries.values():
            entry.held.clear()  # full files make room
        with deep_rank(self._members[0].agent.control) as rank:
            rank.save(SAVED)
            self.counts["loaded blocks"] += checked_load(rank)
        with deep_rank(self._members[-1].agent.control) as rank:
            self.counts["loaded blocks"] += checked_load(rank)
        self._drop_cut_chats()
        self._check_all()
