"""The allocator against a list of ranges, and a store of mixed sizes against its blocks' bytes."""

from __future__ import annotations

import random
import threading

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dpu_agent.cache import _extent_kernels as allocator
from dpu_agent.cache.policy.registry import POLICIES
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.rawmem import copy
from tests.support.storage.sized_store import PAGE, SizedStore
from tests.support.storage.store_invariants import check_extents, check_invariants

ROWS = 12
CALLS = st.lists(st.tuples(st.integers(0, ROWS - 1), st.integers(1, 40)), max_size=80)


@given(calls=CALLS, unit=st.sampled_from([1, 24, PAGE, 1 << 24]))
def test_the_allocator_finds_a_hole_whenever_one_fits(calls, unit):
    extents, taken = allocator.Extents(ROWS, 160 * unit), {}
    for row, units in calls:
        if taken.pop(row, None):
            allocator.release(extents.address, row)
        else:
            edges = [0, *sorted(edge for each in taken.values() for edge in each), 160 * unit]
            holes = {a: b - a for a, b in zip(edges[::2], edges[1::2], strict=True) if b > a}
            fitting = [size for size in holes.values() if size >= units * unit]
            before = allocator.find_hole(extents.address, units * unit)
            assert (before != allocator.NO_ROW) == bool(fitting)
            if fitting:
                allocator.place(extents.address, row, before, units * unit)
                start = allocator.start_of(extents.address, row)
                assert units * unit <= holes[start] <= min(fitting) * 17 / 16
                taken[row] = start, start + units * unit
        check_extents(extents, {row: end - start for row, (start, end) in taken.items()})


def copier_without_overlap(callbacks):
    def copy_apart(target, source, nbytes, _):
        assert abs(target - source) >= nbytes
        copy(target, source, nbytes)
        return 0

    return callbacks.add(copy_apart)


@pytest.mark.slow
@pytest.mark.parametrize("on_device", [False, True])
@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_blocks_keep_their_bytes_while_they_are_moved(policy, on_device):
    rng, callbacks = random.Random(policy), Callbacks()
    rig = SizedStore(96, policy, copier=copier_without_overlap(callbacks) if on_device else 0)
    pins = {}
    for number in range(600 if JIT_ENABLED else 150):
        length = rng.randint(1, rng.choice([2, 2, 2, 12]) * PAGE)
        status = rig.put(number, length, reserved=min(12 * PAGE, length + rng.choice([0, PAGE])))
        assert status == KeyStatus.OK or pins or policy == "reuse"
        some = rng.choice(rig.held() or [0])
        if rng.random() < 0.2:
            rig.store.delete(rig.key(some))
        elif rng.random() < 0.1 and some not in pins and (slot := rig.pin(some)) >= 0:
            pins[some] = slot, rig.store.slot_offset(slot)
        elif pins and rng.random() < 0.2:
            some, (slot, offset) = pins.popitem()
            assert rig.store.slot_offset(slot) == offset
            rig.check_and_unpin(some, slot)
        else:
            rig.read(some)
        check_invariants(rig.store)
    assert all(map(rig.read, rig.held()))
    assert rig.store.stats().moved_bytes > 0
    assert rig.store.stats().policy_faults == 0


@pytest.mark.slow
def test_readers_and_writers_in_threads_see_whole_blocks_while_others_gather():
    rig, failures = SizedStore(2048), []

    def work(thread):
        rng = random.Random(thread)
        try:
            for number in range(thread, 6000 if JIT_ENABLED else 300, 4):
                rig.put(number, rng.randint(1, rng.choice([16, 16, 16, 256]) * PAGE))
                for _ in range(3):
                    rig.read(max(0, number - rng.randrange(120)))
        except AssertionError as error:
            failures.append(error)

    threads = [threading.Thread(target=work, args=(thread,)) for thread in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert failures == []
    check_invariants(rig.store)
    stats = rig.store.stats()
    assert (stats.pinned, stats.writing, stats.moved_bytes > 0) == (0, 0, True)
    assert np.all([rig.read(number) for number in rig.held()])
