"""An agent that dies, freezes or comes back: LMCache hears of misses, and waits for nothing."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest

from tests.engines.lmcache.adapters import AGENT_OPTIONS, Adapter, contents, fill, object_keys
from tests.support.agent_process import AgentProcess
from tests.support.driver import driver_calls


@contextmanager
def frozen(agent: AgentProcess) -> Iterator[None]:
    """Stop an agent where it is; it lives, and answers nothing."""
    driver_calls.freeze(agent.process.pid)
    try:
        yield
    finally:
        os.kill(agent.process.pid, signal.SIGCONT)


def expect_nothing(adapter: Adapter) -> None:
    """No task finds, stores or loads anything, and each ends."""
    keys = object_keys(2)
    assert adapter.look_up(keys) == []
    assert not adapter.store(keys, adapter.objects(2)).is_successful()
    assert adapter.load(keys, adapter.objects(2)) == []
    adapter.plugin.submit_unlock(keys)
    adapter.plugin.delete(keys)
    assert not adapter.plugin.report_status()["is_healthy"]


def test_a_dead_agent_has_nothing() -> None:  # 20 and 22
    with AgentProcess(*AGENT_OPTIONS) as agent:
        adapter = Adapter(agent.control, weights_version="1")
        adapter.store(object_keys(2), adapter.objects(2))
        agent.process.kill()
        agent.process.wait()
        expect_nothing(adapter)
        adapter.close()


def test_a_frozen_agent_has_nothing_after_the_deadline(  # 21
    agent: AgentProcess, new_adapter: Callable[..., Adapter]
) -> None:
    adapter = new_adapter(deadline_ms=300)
    adapter.store(object_keys(2), adapter.objects(2))
    with frozen(agent):
        expect_nothing(adapter)


def test_closing_ends_what_waits_for_a_frozen_agent(  # 18 and 21
    agent: AgentProcess, new_adapter: Callable[..., Adapter]
) -> None:
    adapter = new_adapter(deadline_ms=1000)
    with frozen(agent):
        for _ in range(20):
            adapter.plugin.submit_load_task(object_keys(2), adapter.objects(2))
        adapter.close()


def test_an_agent_that_is_back_is_used_again(address: str) -> None:  # 30
    adapter = Adapter(address, weights_version="1")
    expect_nothing(adapter)
    with AgentProcess(*AGENT_OPTIONS, f"--listen={address}"):
        pause = threading.Event()
        while not adapter.plugin.report_status()["is_healthy"]:
            pause.wait(0.05)
        fill(adapter.objects(2))
        assert adapter.store(object_keys(2), adapter.objects(2)).is_successful()
        assert adapter.load(object_keys(2), adapter.objects(2, first=2)) == [0, 1]
        assert contents(adapter.objects(2, first=2)) == [1, 2]
        adapter.close()


@pytest.mark.parametrize("lost_by", [signal.SIGKILL, signal.SIGSTOP])
def test_an_agent_that_is_lost_in_the_middle_of_transfers(lost_by: int) -> None:  # 18 and 21
    """Every task ends, though some have begun; and the dead write no more."""
    with AgentProcess(*AGENT_OPTIONS) as agent:
        adapter = Adapter(agent.control, weights_version="1", deadline_ms=500)
        keys, into = object_keys(16), adapter.objects(16, first=16)
        fill(adapter.objects(16))
        adapter.store(keys, adapter.objects(16))
        tasks = [adapter.plugin.submit_load_task(keys, into) for _ in range(2000)]
        first = adapter.wait_for_loads(tasks[:1])[0]
        assert contents(into) == list(range(1, 17))
        os.kill(agent.process.pid, lost_by)
        if lost_by == signal.SIGKILL:
            agent.process.wait()
        else:
            driver_calls.freeze(agent.process.pid)
        tasks.append(adapter.plugin.submit_load_task(keys, into))
        others = adapter.wait_for_loads(tasks[1:])
        assert (first.popcount(), others[-1].popcount()) == (len(keys), 0)
        if lost_by == signal.SIGKILL:
            adapter.arena.fill_(99)
            adapter.close()
            assert bool((adapter.arena == 99).all())
        else:
            os.kill(agent.process.pid, signal.SIGCONT)
            adapter.close()
