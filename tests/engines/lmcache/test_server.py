"""LMCache's server as the manual prints it, started again: its objects come back from the agent."""

from __future__ import annotations

import pytest

from tests.engines.lmcache.servers import CHUNKS_PER_REQUEST, REQUESTS, LmcacheServer
from tests.engines.manual import aimed_at, printed, printed_agent

OBJECTS = CHUNKS_PER_REQUEST * REQUESTS


@pytest.mark.slow
def test_a_new_server_has_what_the_last_one_stored() -> None:
    start, serve = printed("docs/engines.md", "&\nlmcache server")
    with printed_agent(start) as (target, _):
        with LmcacheServer(aimed_at(target, serve)) as server:
            first = server.run_client()
            assert len(first) == REQUESTS
            server.await_stored(OBJECTS)
        with LmcacheServer(aimed_at(target, serve)) as server:
            assert server.run_client() == first
            status = server.adapter_status()
            assert status["loaded"] >= OBJECTS
            assert status["stored"] == 0
