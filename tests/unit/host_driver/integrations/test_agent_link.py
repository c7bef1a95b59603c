"""The connection of engines: it never raises for an agent that is away, and finds it again."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest

from host_driver.integrations import agent_link
from host_driver.integrations.agent_link import AgentLink
from kvlane.errors import (
    AgentUnreachableError,
    ConfigError,
    KvlaneError,
    NamespaceMismatchError,
    TransferError,
)
from kvlane.namespace import Namespace
from tests.support.waiting import wait_until

GONE = TransferError("the peer is gone")


class FakeDpu:
    pipeline = ""

    def __init__(self) -> None:
        self.closed = False
        self.registered: list[Any] = []

    def register(self, memory: Any) -> None:
        self.registered.append(memory)

    def close(self) -> None:
        self.closed = True

    def abandon(self) -> None:
        """An agent that is lost is told nothing."""
        self.closed = True


class Agents:
    """Scripts the outcome of each attempt to connect."""

    def __init__(self) -> None:
        self.outcomes: list[Exception] = []
        self.dpus: list[FakeDpu] = []
        self.connected = threading.Event()

    def connect(self, *_: object, **__: object) -> FakeDpu:
        if self.outcomes:
            raise self.outcomes.pop(0)
        self.dpus.append(FakeDpu())
        self.connected.set()
        return self.dpus[-1]


@pytest.fixture
def agents(monkeypatch: pytest.MonkeyPatch) -> Agents:
    made = Agents()
    monkeypatch.setattr(agent_link, "connect_sync", made.connect)
    monkeypatch.setattr(agent_link, "_FIRST_PAUSE_S", 0.001)
    return made


@pytest.fixture
def new_link() -> Iterator[Callable[[], AgentLink]]:
    links: list[AgentLink] = []

    def make() -> AgentLink:
        links.append(AgentLink("there:1", Namespace()))
        return links[-1]

    yield make
    for link in links:
        link.close()


def fail(_: object) -> int:
    raise GONE


def test_an_agent_that_comes_later_is_found(
    agents: Agents, new_link: Callable[[], AgentLink]
) -> None:
    agents.outcomes = [AgentUnreachableError("nobody")] * 3
    link = new_link()
    assert link.call(lambda _: 1, otherwise=0) in (0, 1)
    wait_until(lambda: link.is_up)
    assert link.call(lambda _: 1, otherwise=0) == 1


def test_a_lost_agent_costs_one_call_and_no_late_bytes(
    agents: Agents, new_link: Callable[[], AgentLink]
) -> None:
    link, memory = new_link(), np.zeros(8, np.uint8)
    link.register(memory)
    agents.outcomes = [AgentUnreachableError("still starting")]
    assert link.call(fail, otherwise=7) == 7
    assert agents.dpus[0].closed
    wait_until(lambda: link.is_up)
    assert agents.dpus[1].registered == [memory]
    assert (link.figures.connects, link.figures.failed) == (2, 1)


@pytest.mark.parametrize(
    "error", [ConfigError("its slots are too small"), OSError(24, "Too many open files")]
)
def test_an_agent_that_can_be_used_again_is_found(
    agents: Agents, new_link: Callable[[], AgentLink], error: Exception
) -> None:
    # An engine lives for weeks; what was wrong with an agent or this host may be mended by then.
    link = new_link()
    agents.outcomes = [error, error]
    assert link.call(fail, otherwise=7) == 7
    wait_until(lambda: link.is_up)


@pytest.mark.parametrize(
    "error", [ConfigError("no such option"), NamespaceMismatchError("n", "layout", "a", "b")]
)
def test_what_is_set_up_wrongly_is_said(
    agents: Agents, new_link: Callable[[], AgentLink], error: KvlaneError
) -> None:
    agents.outcomes = [error]
    with pytest.raises(type(error)):
        new_link()


def test_a_mistake_of_the_caller_costs_no_connection(
    agents: Agents, new_link: Callable[[], AgentLink]
) -> None:
    def misuse(_: object) -> None:
        raise ConfigError("two keys, one buffer")

    link = new_link()
    with pytest.raises(ConfigError):
        link.call(misuse, otherwise=None)
    assert link.is_up


def test_it_can_be_closed_while_nobody_is_there(agents: Agents) -> None:
    agents.outcomes = [AgentUnreachableError("nobody")] * 1000
    link = AgentLink("there:1", Namespace())
    link.close()
    assert not link.is_up
    assert link.call(lambda _: 1, otherwise=0) == 0


class FakeCall:
    def __init__(self, *, ended: bool) -> None:
        self.ended = ended

    def result(self) -> int:
        raise GONE


@pytest.mark.parametrize("ended", [True, False])
def test_a_call_that_fails_late_costs_its_own_connection_alone(
    agents: Agents, new_link: Callable[[], AgentLink], ended: bool
) -> None:
    link = new_link()
    begun: Any = FakeCall(ended=ended)
    first, second = link.begin(lambda _: begun), link.begin(lambda _: begun)
    assert first.ended is ended
    assert first.result() is None
    wait_until(lambda: link.is_up)
    assert second.result() is None
    assert link.is_up
    assert [dpu.closed for dpu in agents.dpus] == [True, False]


def test_nothing_begins_where_nobody_is(agents: Agents, new_link: Callable[[], AgentLink]) -> None:
    agents.outcomes = [AgentUnreachableError("nobody")] * 1000
    call = new_link().begin(fail)
    assert call.ended
    assert call.result() is None
