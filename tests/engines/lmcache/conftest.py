"""An agent, and adapters as LMCache makes them. Without LMCache nothing here is collected."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from importlib.util import find_spec

import pytest

from tests.support.agent_process import AgentProcess

if find_spec("lmcache") is None:
    collect_ignore_glob = ["test_*.py"]
else:
    from tests.engines.lmcache.adapters import AGENT_OPTIONS, Adapter

    @pytest.fixture(scope="module")
    def agent() -> Iterator[AgentProcess]:
        with AgentProcess(*AGENT_OPTIONS) as process:
            yield process

    @pytest.fixture
    def new_adapter(
        agent: AgentProcess, request: pytest.FixtureRequest
    ) -> Iterator[Callable[..., Adapter]]:
        """Makes adapters of this agent, each as one server of LMCache has it. The salt keeps tests
        apart."""
        made: list[Adapter] = []

        def make(**params: object) -> Adapter:
            named = {"weights_version": "1", **params}
            made.append(Adapter(agent.control, salt=request.node.name[:64], **named))
            return made[-1]

        yield make
        for adapter in made:
            adapter.close()

    @pytest.fixture
    def adapter(new_adapter: Callable[..., Adapter]) -> Adapter:
        return new_adapter()
