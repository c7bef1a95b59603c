"""An agent with several workers: hosts are spread over them and see one store."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace, SyncDpu
from host_driver.emulated import EmulatedOptions
from tests.support.driver.driver_calls import start_agent

WORKERS, HOSTS = 3, 7
KEYS, BLOCK_BYTES = 40, 16384
CAPACITY_BLOCKS = 64
ROUNDS = 15
GIVE_UP_S = 120.0


def keys_of(numbers: np.ndarray) -> np.ndarray:
    """A key for each number."""
    keys = np.zeros((len(numbers), 32), np.uint8)
    keys[:, :8] = np.ascontiguousarray(numbers, np.int64).view(np.uint8).reshape(-1, 8)
    return keys


def content_of(numbers: np.ndarray) -> np.ndarray:
    """The blocks that every host stores under these keys, one in each row."""
    words = (numbers[:, None] * 1_000_003 + np.arange(BLOCK_BYTES // 8)).astype(np.int64)
    return words.view(np.uint8)


def mix(dpu: SyncDpu, seed: int) -> None:
    """Store, retrieve, look up and delete keys that all hosts use, more than the store holds."""
    rng = np.random.default_rng(seed)
    rows = dpu.alloc(KEYS * BLOCK_BYTES).reshape(KEYS, BLOCK_BYTES)
    for _ in range(ROUNDS):
        numbers = rng.choice(3 * CAPACITY_BLOCKS, rng.integers(1, KEYS), replace=False)
        keys, mine = keys_of(numbers), rows[: len(numbers)]
        mine[:] = content_of(numbers)
        stored = dpu.store(keys, mine).statuses
        assert np.isin(stored, [KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.NO_SPACE]).all()
        mine[:] = 0
        came = dpu.retrieve(keys, mine)
        assert np.array_equal(mine[came.ok], content_of(numbers[came.ok]))
        assert dpu.match(keys) <= len(keys)
        dpu.exist(keys)
        dpu.delete(keys[:2])


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_hosts_on_all_workers_share_one_store(link: str) -> None:
    options = EmulatedOptions(
        capacity=CAPACITY_BLOCKS * BLOCK_BYTES,
        block_bytes=BLOCK_BYTES,
        link=link,
        workers=WORKERS,
    )
    config = DriverConfig(device_options={"link": link})
    failures: list[BaseException] = []

    def run(dpu: SyncDpu, seed: int) -> None:
        try:
            mix(dpu, seed)
        except BaseException as error:
            failures.append(error)

    with ExitStack() as undo:
        agent = undo.enter_context(closing(start_agent(options)))
        dpus = [
            undo.enter_context(
                host_driver.connect_sync(
                    agent.control, namespace=Namespace(name="shared"), config=config
                )
            )
            for _ in range(HOSTS)
        ]
        threads = [threading.Thread(target=run, args=(d, s)) for s, d in enumerate(dpus)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(GIVE_UP_S)
        assert failures == []
        stats = dpus[0].stats()
        assert stats.sessions == HOSTS
        assert stats.store.pinned == stats.store.writing == 0
        assert stats.store.blocks <= CAPACITY_BLOCKS
        assert stats.commands["RETRIEVE"] == HOSTS * ROUNDS


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_one_thread_has_several_connections_at_work(link: str) -> None:
    """Begun calls of one connection overlap, and stand beside ordinary ones of other threads."""
    options = EmulatedOptions(capacity=1 << 24, block_bytes=BLOCK_BYTES, link=link, workers=2)
    config = DriverConfig(device_options={"link": link})
    numbers = np.arange(4 * KEYS) + 3 * CAPACITY_BLOCKS  # none that the other thread uses
    keys, rows = keys_of(numbers), content_of(numbers)
    parts = [slice(start, start + KEYS) for start in range(0, len(numbers), KEYS)]
    with ExitStack() as undo:
        agent = undo.enter_context(closing(start_agent(options)))
        dpus = [
            undo.enter_context(host_driver.connect_sync(agent.control, config=config))
            for _ in range(2)
        ]
        with ThreadPoolExecutor(1) as others:
            mixing = others.submit(mix, dpus[0], 1)
            into = dpus[1].alloc(rows.nbytes).reshape(rows.shape)
            for _ in range(ROUNDS):
                begun = [dpus[i % 2].begin_store(keys[p], rows[p]) for i, p in enumerate(parts)]
                assert all(call.result().ok.all() for call in begun)
                into[:] = 0
                loads = [dpus[i % 2].begin_retrieve(keys[p], into[p]) for i, p in enumerate(parts)]
                assert all(call.result().ok.all() for call in loads)
                assert np.array_equal(into, rows)
                dpus[1].delete(keys)
            mixing.result(GIVE_UP_S)
