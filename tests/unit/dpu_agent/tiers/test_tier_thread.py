"""The thread that moves blocks: what it hands back to lanes."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable

from dpu_agent.tiers.requests import Reserve, TierStack
from dpu_agent.tiers.slot_queue import SlotQueue, WaitEnd
from dpu_agent.tiers.thread import TierThread
from tests.support.capsule_host import key_array
from tests.support.tier_rig import HOT_BLOCKS, Rig

PATIENCE_S = 30.0


def test_slots_are_a_stores_until_its_lane_says_that_it_has_them() -> None:
    rig = Rig()
    deaths: list[BaseException] = []
    slots = SlotQueue(rig.hot, rig.mover.make_room, rig.mover.works)
    thread = TierThread(
        TierStack(rig.mover, rig.mover, [rig.hot], slots), [], time.monotonic_ns, deaths.append
    )
    resumed: queue.Queue[tuple[bool, Callable[[], None]]] = queue.Queue()

    thread.start()
    keys = key_array(*range(1, HOT_BLOCKS + 1))
    arrived_at = time.monotonic_ns()
    lengths = [rig.hot.block_bytes] * HOT_BLOCKS
    thread.submit(
        Reserve(keys, lengths, arrived_at),
        lambda end, then: resumed.put((end is WaitEnd.ROOM, then)),
    )
    may_wait, then = resumed.get(timeout=PATIENCE_S)
    assert (may_wait, rig.hot.has_waiting) == (True, True)
    then()
    over = threading.Event()
    thread.call(over.set)
    assert over.wait(PATIENCE_S)
    assert not rig.hot.has_waiting
    thread.stop()
    assert deaths == []
