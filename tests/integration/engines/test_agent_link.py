"""The connection of engines: it never raises for an agent that is away, and finds it again."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from host_driver import DriverConfig
from host_driver.control import ControlClient
from host_driver.fallback import supervisor
from host_driver.integrations.agent_link import AgentLink
from kvlane.errors import ConfigError, NamespaceMismatchError, PermissionDeniedError
from kvlane.namespace import Namespace
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of
from tests.support.driver.driver_calls import frozen
from tests.support.ports import held_address
from tests.support.repository import run_python
from tests.support.waiting import wait_until

SMALL = "--capacity=1MiB", "--block-bytes=4KiB"
KEYS = keys_of(1, 1)


@pytest.fixture(autouse=True)
def quick_beats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("host_driver.integrations.agent_link._HEARTBEAT_MS", 20)


@pytest.fixture(scope="module")
def agent() -> Iterator[AgentProcess]:
    with AgentProcess(*SMALL) as running:
        yield running


def linked(target: str, deadline_ms: int = 60_000) -> closing[AgentLink]:
    config = DriverConfig(staging_bytes=1 << 20)
    return closing(AgentLink(target, Namespace(), config=config, deadline_ms=deadline_ms))


def boot_id(link: AgentLink) -> bytes:
    return link.call(lambda dpu: dpu.stats().boot_id, b"")


def test_calls_without_an_agent_are_skipped() -> None:
    with held_address() as address, linked(address) as link:
        call = link.begin(lambda dpu: dpu.begin_exist(KEYS))
        assert (call.ended, call.result(), link.call(lambda _: 1, otherwise=0)) == (True, None, 0)
        link.rouse()
        assert (link.is_up, link.figures.skipped, link.figures.failed) == (False, 2, 0)


def test_an_engine_moves_from_a_draining_agent_with_its_memory(agent: AgentProcess) -> None:
    memory = np.full((1, 8), 7, np.uint8)
    with AgentProcess(*SMALL) as first, linked(f"{first.control},{agent.control}") as link:
        link.register(memory)
        assert boot_id(link) == first.boot_id
        with closing(ControlClient(first.control)) as control:
            control.drain()
        wait_until(lambda: boot_id(link) == agent.boot_id)
        assert link.call(lambda dpu: dpu.store(keys_of(2, 1), memory).ok.all(), False)
        link.call(lambda dpu: dpu.free(memory), None)  # raises unless it is registered
        assert link.figures.connects == 2


@pytest.mark.slow
def test_heartbeats_find_a_frozen_agent_without_a_call(agent: AgentProcess) -> None:
    with linked(agent.control, deadline_ms=500) as link:
        wait_until(lambda: link.is_up)
        with frozen(agent.process.pid):
            wait_until(lambda: not link.is_up)
        wait_until(lambda: link.is_up)
        assert link.figures.calls == 0


def test_heartbeats_appear_in_no_counter(agent: AgentProcess) -> None:
    with linked(agent.control) as link:
        before = link.call(lambda dpu: dict(dpu.stats().commands), None)
        poller = link._supervisor.switch.needed_session().poller
        wait_until(lambda: poller.answered_commands > 3)
        assert link.call(lambda dpu: dict(dpu.stats().commands), ()) == before


@pytest.mark.slow
def test_a_call_that_fails_late_costs_only_its_own_session(agent: AgentProcess) -> None:
    with linked(agent.control, deadline_ms=1000) as link:
        wait_until(lambda: link.is_up)
        with frozen(agent.process.pid):
            first, second = (link.begin(lambda dpu: dpu.begin_exist(KEYS)) for _ in range(2))
            assert first.result() is None
        wait_until(lambda: link.is_up)
        outages = link._dpu.health().outages
        second.result()
        assert link._dpu.health().outages == outages


@pytest.mark.parametrize(
    "error", [ConfigError("its slots are too small"), OSError(24, "Too many open files")]
)
def test_any_later_error_is_retried(
    agent: AgentProcess, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    # An engine lives for weeks; what was wrong with an agent or this host may be mended by then.
    errors, open_session = [PermissionDeniedError("not yet"), error, error], supervisor.open_session

    def open_at_last(*arguments: Any) -> Any:
        if errors:
            raise errors.pop(0)
        return open_session(*arguments)

    monkeypatch.setattr(supervisor, "open_session", open_at_last)
    with linked(agent.control) as link:
        wait_until(lambda: link.is_up)
    assert not errors


def test_setup_errors_and_mistakes_of_the_caller_are_raised(agent: AgentProcess) -> None:
    with pytest.raises(ConfigError):
        AgentLink("emulated:?no_such_option=1", Namespace())
    with linked(agent.control) as link:
        with pytest.raises(NamespaceMismatchError):
            AgentLink(agent.control, Namespace(model="another"), deadline_ms=60_000)
        with pytest.raises(ConfigError):
            link.call(lambda dpu: dpu.store(KEYS, []), None)
        assert link.is_up
    assert link.call(lambda _: 1, otherwise=0) == 0


@pytest.mark.slow
def test_a_forked_child_gets_a_connection_of_its_own(agent: AgentProcess, tmp_path: Path) -> None:
    program = f"""
import os, host_driver
from host_driver.integrations.agent_link import AgentLink
link = AgentLink({agent.control!r}, host_driver.Namespace(), deadline_ms=60_000)
child = os.fork()
found = link.call(lambda dpu: dpu.match([bytes(32)]), otherwise=1)
link.close()
os._exit(found or child and os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""
    done = run_python(["-c", program], cwd=tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["connects", "is refused", "is closed"])
def test_a_link_serves_while_it_connects(agent, monkeypatch, caplog, ending) -> None:
    may_open = threading.Event()
    open_session = supervisor.open_session
    namespace = Namespace(model="another") if ending == "is refused" else Namespace()
    with linked(agent.control):
        monkeypatch.setattr(
            supervisor, "open_session", lambda *told: may_open.wait() and open_session(*told)
        )
        with closing(AgentLink(agent.control, namespace, deadline_ms=60_000, wait_s=0)) as link:
            link.register(memory := np.ones((1, 8), np.uint8))
            assert not link.store(KEYS, memory).any()
            if ending == "is closed":
                link.close()
            may_open.set()
            if ending == "connects":
                wait_until(lambda: link.store(KEYS, memory).all())
                link.call(lambda dpu: dpu.free(memory), None)  # raises unless it is registered
            elif ending == "is refused":
                wait_until(lambda: "another" in caplog.text)
            else:
                wait_until(lambda: not link._supervisor._thread.is_alive())
            assert link.is_up == (ending == "connects")
