"""The driver fits Python's habits: bytes, versions, and Ctrl-C."""

import enum
import os
import signal
import threading
import traceback
from importlib import metadata
from unittest.mock import patch

import numpy as np
import pytest

import host_driver
import kvlane
from host_driver import DriverConfig, FallbackConfig, Namespace
from host_driver.command_queue.queue import CommandQueue
from kvlane.errors import ConfigError
from kvlane.transport.verbs.device_lock import DeviceLock
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys


@pytest.fixture(scope="module")
def agent():
    with AgentProcess("--capacity=128MiB") as agent:
        yield agent


def own_handler(_number, _frame):
    raise KeyboardInterrupt


@pytest.fixture(params=[signal.default_int_handler, own_handler], ids=["default", "own handler"])
def interruptible(request):
    former = signal.signal(signal.SIGINT, request.param)
    yield
    assert signal.signal(signal.SIGINT, former) is request.param


def test_both_packages_have_the_installed_version():
    assert host_driver.__version__ == kvlane.__version__ == metadata.version("kvlane")


@pytest.mark.parametrize("pipeline", ["", pytest.param("zstd", marks=pytest.mark.slow)])
def test_get_returns_a_block_of_any_length_or_none(agent, pipeline):
    blocks = [b"x", os.urandom(1 << 20), b"ab" * (3 << 19)]
    *keys, absent = map(bytes, random_keys(4, seed=len(pipeline) + 7))
    with host_driver.connect_sync(agent.control, config=DriverConfig(pipeline=pipeline)) as dpu:
        dpu.store(keys, blocks)
        assert [*map(dpu.get, [*keys, absent])] == [*blocks, None]
        with pytest.raises(ConfigError):
            dpu.get(b"short")


def test_get_asks_once_for_the_last_length_and_returns_only_the_block(agent):
    blocks = [os.urandom(nbytes) for nbytes in (3 << 20, 3 << 20, 2 << 20, 5, 1 << 20, 3 << 20)]
    keys = [*map(bytes, random_keys(len(blocks), seed=21))]
    with host_driver.connect_sync(agent.control) as dpu:
        assert dpu.store(keys, blocks).ok.all()
        found, asked = [], []
        for key in keys:
            with patch.object(dpu, "retrieve", wraps=dpu.retrieve) as retrieve:
                found.append(dpu.get(key))
            asked.append([call.args[1] for call in retrieve.call_args_list])
    assert found == blocks
    assert [*map(hash, found)] == [*map(hash, blocks)]
    assert [*map(len, asked)] == [2, 1, 1, 1, 1, 2]
    for index in (0, 1, 5):
        assert np.shares_memory(asked[index][-1], np.frombuffer(found[index], np.uint8))


async def test_get_can_be_awaited(agent):
    key, namespace = bytes(random_keys(1, seed=2)), Namespace(name="big", block_bytes=2 << 20)
    async with await host_driver.connect(agent.control, namespace=namespace) as dpu:
        assert await dpu.get(key) is None
        await dpu.store([key], [block := os.urandom(2 << 20)])
        assert await dpu.get(key) == block


def test_get_answers_from_the_host_in_an_outage(address):
    fallback = FallbackConfig(pool_bytes=8 << 20)
    with host_driver.connect_sync_with_fallback(address, fallback=fallback) as dpu:
        dpu.store([key := bytes(32)], [block := os.urandom(2 << 20)])
        assert (dpu.get(key), dpu.get(bytes(range(32)))) == (block, None)


@pytest.mark.parametrize("step", ["submit", "_take_finished"])
def test_ctrl_c_within_a_step_comes_after_it(agent, interruptible, monkeypatch, step):
    keys, blocks = random_keys(2000, seed=3), np.ones((2000, 64), np.uint8)
    original = getattr(CommandQueue, step)

    def interrupted(*arguments):
        if threading.current_thread() is threading.main_thread():
            monkeypatch.undo()
            signal.raise_signal(signal.SIGINT)
        return original(*arguments)

    with host_driver.connect_sync(agent.control) as dpu:
        monkeypatch.setattr(CommandQueue, step, interrupted)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - the poller's thread may take a step
            for _ in range(1000):
                dpu.store(keys, blocks)
        assert dpu.store(keys, blocks).ok.all()


@pytest.mark.parametrize("step", ["_take_at_once", "__exit__"])
def test_ctrl_c_leaves_the_device_unlocked(agent, interruptible, monkeypatch, step):
    keys, original, locks = random_keys(2000, seed=5), getattr(DeviceLock, step), []

    def interrupted(lock, *arguments):
        taken = step == "_take_at_once" and original(lock)
        if threading.current_thread() is threading.main_thread():
            monkeypatch.undo()
            locks.append(lock)
            signal.raise_signal(signal.SIGINT)
        return taken if step == "_take_at_once" else original(lock, *arguments)

    with host_driver.connect_sync(agent.control) as dpu:
        dpu.exist(keys)
        monkeypatch.setattr(DeviceLock, step, interrupted)
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012 - the poller's thread may take a step
            for _ in range(1000):
                dpu.exist(keys)
        assert not locks[0].is_held_here()
        assert not dpu.exist(keys).any()


def test_no_call_compares_numpy_values_with_an_enum(agent, monkeypatch):
    """numpy then asks the enum's class for attributes, and discards a Ctrl-C that comes there."""
    keys, asked = random_keys(2000, seed=6), []
    blocks = np.ones((2000, 64), np.uint8)
    original = getattr(enum.EnumMeta, "__getattr__", type.__getattribute__)

    def noting(kind, name):
        if name.startswith("__array"):
            asked.append("".join(traceback.format_stack(limit=3)))
        return original(kind, name)

    with host_driver.connect_sync(agent.control) as dpu:
        for is_warm in (False, True):
            if is_warm:
                monkeypatch.setattr(enum.EnumMeta, "__getattr__", noting, raising=False)
            for count in (1, 2000):
                assert dpu.store(keys[:count], blocks[:count]).ok.all()
                assert dpu.retrieve(keys[:count], blocks[:count]).ok.all()
                assert dpu.match(keys[:count]) == count
            assert dpu.get(bytes(keys[0])) == bytes(blocks[0])
            assert dpu.get(bytes(32)) is None
    assert asked == []


@pytest.mark.slow
def test_a_connection_survives_ctrl_c_at_any_moment(agent, interruptible):
    keys, rng = random_keys(256, seed=4), np.random.default_rng(0)
    blocks = rng.integers(256, size=(256, 1 << 17), dtype=np.uint8)
    scratch, back = np.zeros((2, *blocks.shape), np.uint8)
    with host_driver.connect_sync(agent.control) as dpu:
        dpu.store(keys, blocks)
        for count in rng.choice((64, 256), 100):
            timer = threading.Timer(rng.uniform(0, 0.02), os.kill, (os.getpid(), signal.SIGINT))
            with pytest.raises(KeyboardInterrupt):  # noqa: PT012
                timer.start()
                while True:
                    dpu.retrieve(keys[:count], scratch[:count])
            timer.join()
            assert dpu.retrieve(keys, back).ok.all()
        assert (back == blocks).all()
