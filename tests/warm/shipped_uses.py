"""Use a wheel's kernels in each way in which they meet numba's runtime, and print its release."""

import weakref

import numba
import numpy as np
import pytest

from dpu_agent.cache._demotion_kernels import describe
from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from host_driver.integrations._digest_kernels import digest_blocks
from kvlane.kernels.jit import catalogue, shipped
from kvlane_tools.command_line.main import main
from tests.warm import programs


def load_every_entry():
    assert shipped.sets() == list(catalogue.sets()), shipped.misfit()
    for rows in catalogue.sets().values():
        for entry in map(catalogue.entry_of, rows):
            assert shipped.code_of(entry.shipped_key), entry.shipped_key
            assert entry.load()[0]


def exchange_arrays():
    """Arrays enter and leave a kernel, and their references are counted."""
    store = BlockStore(capacity_blocks=8, block_bytes=64, policy=make_policy("lru", 8), seed=1)
    keys = np.arange(64, dtype=np.uint8).reshape(2, 32)
    slots = store.reserve(keys, np.array([7, 9]))[0].copy()
    store.publish(slots, np.zeros(2, np.uint32), 0)
    given = weakref.ref(slots)
    blocks = describe(store.arrays, slots)
    assert (blocks.keys.tobytes(), blocks.lengths.tolist()) == (keys.tobytes(), [7, 9])
    del slots, blocks
    assert given() is None


def raise_an_exception():
    too_many = np.empty((0, 1 << 58), np.uint64)
    with pytest.raises(ValueError, match="array is too big"):
        digest_blocks(np.zeros(8, np.uint64), too_many, 0, too_many)


if __name__ == "__main__":
    load_every_entry()
    exchange_arrays()
    raise_an_exception()
    main(["replay", "--requests=30"], standalone_mode=False)
    programs.serve(
        "pcie", "--policy=reuse", "--nvme=.", "--nvme-capacity=64MiB", "--nvme-segment=8MiB"
    )
    print(numba.__version__)
