"""The tier thread answers requests, and keeps their pins until the release."""

import queue
import time

from dpu_agent.tiers.requests import Promote, TierStack
from dpu_agent.tiers.thread import TierThread
from tests.support.agent.capsule_host import key_array
from tests.support.storage.tier_rig import Rig
from tests.support.waiting import wait_until


def test_promoted_blocks_stay_pinned_until_the_release():
    rig = Rig()
    rig.store(1)
    deaths = []
    releases = queue.SimpleQueue()
    tiers = TierStack(rig.mover, rig.mover, [rig.hot], rig.mover.room)
    thread = TierThread(tiers, [], time.monotonic_ns, deaths.append)
    thread.start()
    try:
        thread.submit(Promote(key_array(1)), lambda _, release: releases.put(release))
        release = releases.get()
        assert rig.hot.stats().pinned == 1
        release()
        wait_until(lambda: rig.hot.stats().pinned == 0)
    finally:
        thread.stop()
    assert deaths == []
