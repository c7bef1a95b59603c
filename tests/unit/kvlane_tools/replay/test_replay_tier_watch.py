"""An agent's tier metrics are sampled during a replay and cut into windows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import chain, count, repeat
from threading import Thread

import pytest

from kvlane.errors import AgentUnreachableError, ConfigError
from kvlane_tools.replay.tier_watch import (
    TierCounts,
    TierRecord,
    TierWatch,
    metrics_address,
    parse_counts,
    read_counts,
)
from tests.support.ports import held_address

PAGE = """
# TYPE kvlane_lookup_hits_total counter
kvlane_lookup_hits_total{namespace="a",operation="match",tier="memory"} 5
kvlane_lookup_hits_total{namespace="a",operation="match",tier="nvme"} 2
kvlane_lookup_hits_total{namespace="a",operation="retrieve",tier="memory"} 4
kvlane_lookup_hits_total{namespace="b",operation="match",tier="memory"} 3
# TYPE kvlane_lookup_misses_total counter
kvlane_lookup_misses_total{namespace="a",operation="match",tier="memory"} 10
kvlane_lookup_misses_total{namespace="a",operation="match",tier="nvme"} 8
# TYPE kvlane_tier_moved_bytes_total counter
kvlane_tier_moved_bytes_total{tier="nvme",direction="promoted"} 70
kvlane_tier_moved_bytes_total{tier="memory",direction="promoted"} 7
# TYPE kvlane_command_latency_seconds histogram
kvlane_command_latency_seconds_bucket{operation="retrieve",tier="nvme",le="0.001"} 3
kvlane_command_latency_seconds_bucket{operation="retrieve",tier="nvme",le="+Inf"} 4
kvlane_command_latency_seconds_bucket{operation="store",tier="memory",le="0.001"} 9
"""


def test_counts_are_of_one_namespace_with_the_tiers_names_of_the_command_line() -> None:
    counts = parse_counts(PAGE, "a")
    assert counts.groups["hits"] == {"dram": 5, "nvme": 2}
    assert counts.groups["looked_up"] == {"dram": 15, "nvme": 10}
    assert counts.groups["moved_bytes"] == {"promoted": 77}
    assert counts.retrieves == {"nvme": {1000.0: 3}}


@contextmanager
def serving(page: str, status: int = 200) -> Iterator[str]:
    """``host:port`` where it is."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status)
            self.end_headers()
            self.wfile.write(page.encode())

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - of the base
            """Nothing."""

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def test_a_proxy_is_not_asked_for_metrics(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    with serving(PAGE) as address:
        assert read_counts(address, "a") == parse_counts(PAGE, "a")


@pytest.mark.slow
@pytest.mark.parametrize("page", ["", "<html>no metrics</html>", "# TYPE up gauge\nup 1\n"])
def test_what_is_no_agent_is_told_from_one(page: str) -> None:
    with serving(page) as address, pytest.raises(AgentUnreachableError, match=address):
        read_counts(address, "a")


def test_a_closed_port_is_named() -> None:
    with held_address() as address, pytest.raises(AgentUnreachableError, match=address):
        read_counts(address, "a")


@pytest.mark.slow
def test_an_agents_refusal_is_passed_on() -> None:
    with serving("not trusted\n", 403) as address, pytest.raises(AgentUnreachableError) as raised:
        read_counts(address, "a")
    assert str(raised.value) == f"no metrics at {address}: not trusted"


@pytest.mark.parametrize("form", ["{}", "http://{}", "http://{}/", "http://{}/metrics"])
@pytest.mark.parametrize("address", ["dpu:9464", "[::1]:9464"])
def test_the_address_of_metrics_may_be_a_url(form: str, address: str) -> None:
    assert metrics_address(form.format(address)) == address


@pytest.mark.parametrize("given", ["dpu", "https://dpu:9464/", "dpu:99999", "http://"])
def test_another_address_of_metrics_is_refused(given: str) -> None:
    with pytest.raises(ConfigError, match="neither host:port nor http://host:port"):
        metrics_address(given)


def counts_of(hits: int) -> TierCounts:
    groups = {"hits": {"dram": hits}, "looked_up": {"dram": 2 * hits, "nvme": hits}}
    return TierCounts(groups, {"dram": {10.0: hits // 2, 20.0: hits}})


async def taken(*hits: int) -> TierRecord:
    sums, clock = iter(hits), count(5_000_000_000, 1_000_000_000)
    watch = TierWatch(lambda: counts_of(next(sums)), clock.__next__)
    for _ in hits:
        await watch.take()
    return watch.record()


async def test_windows_hold_what_was_added() -> None:
    record = await taken(10, 14, 20)
    assert record.end_seconds == [1, 2]
    assert record.groups == {"hits": {"dram": [4, 6]}}
    assert record.blocks_asked == [8, 12]
    assert record.total("hits", "dram") == 10
    assert record.total("hits", "nvme") == 0
    assert record.retrieve_us == {"dram": [(10.0, 0.5), (20.0, 1.0)]}


async def test_a_long_replay_has_few_windows_that_miss_nothing() -> None:
    record = await taken(*range(1000))
    assert len(record.end_seconds) <= 60
    assert record.total("hits", "dram") == 999


async def test_nothing_was_taken() -> None:
    assert await taken() == await taken(3) == TierRecord()


async def test_an_agent_that_is_silent_for_once_is_asked_again() -> None:
    answers = chain([counts_of(0), None, counts_of(6)], repeat(counts_of(8)))
    asked_thrice = asyncio.Event()
    loop = asyncio.get_running_loop()

    def read() -> TierCounts:
        answer = next(answers)
        if answer is None:
            raise AgentUnreachableError("busy")
        if answer.groups["hits"]["dram"] == 6:
            loop.call_soon_threadsafe(asked_thrice.set)
        return answer

    watch = TierWatch(read, count().__next__)
    async with watch.watching():
        await asked_thrice.wait()
    assert watch.record().total("hits", "dram") == 8


async def test_an_agent_that_is_silent_at_the_end_costs_no_replay() -> None:
    answers = iter([counts_of(1)])

    def read() -> TierCounts:
        for answer in answers:
            return answer
        raise AgentUnreachableError("gone")

    watch = TierWatch(read, count().__next__)
    async with watch.watching():
        pass
    assert watch.record() == TierRecord(lacks_end=True)


async def test_an_agent_that_is_silent_at_the_beginning_is_an_error() -> None:
    def read() -> TierCounts:
        raise AgentUnreachableError("no metrics")

    with pytest.raises(AgentUnreachableError):
        async with TierWatch(read, count().__next__).watching():
            pytest.fail("the replay must not begin")
