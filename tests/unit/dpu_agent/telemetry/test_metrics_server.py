"""Metrics over HTTP: any scraper gets the page, and none is in the way of another or of the end."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator

import pytest

from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.trust import Trust
from dpu_agent.telemetry.metrics import server as module
from dpu_agent.telemetry.metrics.figures import AgentFigures
from dpu_agent.telemetry.metrics.server import MetricsServer
from kvlane.base.system.peers import Peer, peer_of
from kvlane.errors import ConfigError
from tests.support.agent.metrics_page import SCRAPE_TIMEOUT_S, scrape
from tests.support.agent.snapshots import BUSY


@contextlib.contextmanager
def serving(
    figures: Callable[[], AgentFigures] = lambda: BUSY, listen: str = "127.0.0.1:0"
) -> Iterator[MetricsServer]:
    server = MetricsServer(listen, figures)
    try:
        yield server
    finally:
        server.close()


def connect(server: MetricsServer, source: str = "") -> socket.socket:
    host, _, port = server.address.rpartition(":")
    return socket.create_connection((host, int(port)), SCRAPE_TIMEOUT_S, (source, 0))


def get(server: MetricsServer, path: str = "/metrics", **headers: str) -> tuple[str, str]:
    request = urllib.request.Request(f"http://{server.address}{path}", headers=headers)
    with urllib.request.urlopen(request, timeout=SCRAPE_TIMEOUT_S) as response:
        return response.headers["Content-Type"], response.read().decode()


def test_a_scrape_gets_the_agent_and_its_process() -> None:
    with serving() as server:
        page = scrape(server.address)
    assert page.value("kvlane_nic_events_total", counter="rx_frames") == 7
    assert page.value("process_resident_memory_bytes") > 0
    assert page.value("process_start_time_seconds") > 0
    assert page.label_values("python_info", "implementation")


def test_both_formats_are_spoken() -> None:
    with serving() as server:
        plain, _ = get(server)
        assert plain.startswith("text/plain")
        kind, text = get(server, Accept="application/openmetrics-text; version=1.0.0")
    assert kind.startswith("application/openmetrics-text")
    assert text.endswith("# EOF\n")


def test_metrics_are_chosen_by_name() -> None:
    with serving() as server:
        _, text = get(server, "/metrics?name[]=kvlane_sessions")
    assert [line for line in text.splitlines() if not line.startswith("#")] == [
        "kvlane_sessions 0.0"
    ]


def test_other_methods_change_nothing() -> None:
    with serving() as server:
        request = urllib.request.Request(f"http://{server.address}/", data=b"x", method="POST")
        with pytest.raises(urllib.error.HTTPError, match="405"):
            urllib.request.urlopen(request, timeout=SCRAPE_TIMEOUT_S)
        assert scrape(server.address).samples


@pytest.fixture
def _with_ipv6() -> None:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        pytest.skip("this machine has no IPv6")


@pytest.mark.slow
@pytest.mark.usefixtures("_with_ipv6")
@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
@pytest.mark.parametrize(("trusted", "other"), [("127.0.0.1", "[::1]"), ("[::1]", "127.0.0.1")])
def test_a_wildcard_serves_the_trusted_networks_of_both_families(
    wildcard: str, trusted: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "peer_of", lambda stream: Peer(peer_of(stream).host))
    trust = Trust(SecurityConfig(trusted_networks=(trusted.strip("[]"),)))
    with contextlib.closing(MetricsServer(f"{wildcard}:0", lambda: BUSY, trust=trust)) as server:
        port = server.address.removeprefix(f"{wildcard}:")
        assert scrape(f"{trusted}:{port}").samples
        with pytest.raises(urllib.error.HTTPError, match="403") as refused:
            scrape(f"{other}:{port}")
        refused.value.close()


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "[::]"])
def test_a_wildcard_needs_no_ipv6(wildcard: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with serving(listen=f"{wildcard}:0") as server:
        assert scrape(server.address.replace(wildcard, "127.0.0.1")).samples


@pytest.mark.usefixtures("_with_ipv6")
def test_it_listens_over_ipv6_too() -> None:
    with serving(listen="[::1]:0") as server:
        assert server.address.startswith("[::1]:")
        assert scrape(server.address).samples


def test_a_port_that_is_taken_is_said() -> None:
    with serving() as first, pytest.raises(ConfigError, match="choose another"):
        MetricsServer(first.address, lambda: BUSY)


def test_an_address_of_another_machine_is_said() -> None:
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1"):
        MetricsServer("192.0.2.1:0", lambda: BUSY)


@pytest.mark.slow
def test_scrapers_that_do_not_read_keep_nobody_waiting() -> None:
    with serving() as server, contextlib.ExitStack() as slow:
        for _ in range(module._MOST_SCRAPES - 1):
            idle = slow.enter_context(connect(server))
            idle.sendall(b"GET /metrics HTTP/1.0\r\n")
        assert scrape(server.address).samples


@pytest.mark.slow
def test_too_many_connections_are_closed_and_make_room_again() -> None:
    with serving() as server:
        with contextlib.ExitStack() as all_of_them:
            for _ in range(module._MOST_SCRAPES):
                idle = all_of_them.enter_context(connect(server))
                idle.sendall(b"GET")
            extra = all_of_them.enter_context(connect(server))
            with contextlib.suppress(ConnectionError):
                assert extra.recv(1) == b""
        for _ in range(1000):
            try:
                assert scrape(server.address).samples
                break
            except (urllib.error.URLError, ConnectionError):
                continue
        else:
            pytest.fail("no connection was let in again")


def test_untrusted_connections_keep_no_scraper_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def peer_of_other_machine(stream: socket.socket) -> Peer:
        peer = peer_of(stream)
        return Peer(peer.host) if str(peer.host) == "127.0.0.2" else peer

    monkeypatch.setattr(module, "peer_of", peer_of_other_machine)
    monkeypatch.setattr(module._Handler, "timeout", None)
    with serving() as server, contextlib.ExitStack() as undo:
        for _ in range(module._MOST_SCRAPES + 1):
            last = undo.enter_context(connect(server, source="127.0.0.2"))
        assert last.recv(1) == b""
        assert scrape(server.address).samples


def test_who_is_silent_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module._Handler, "timeout", 0.01)
    with serving() as server, connect(server) as silent:
        assert silent.recv(1) == b""


def test_a_failure_is_logged_and_the_next_scrape_served(caplog: pytest.LogCaptureFixture) -> None:
    failures = [RuntimeError("no figures")]

    def figures() -> AgentFigures:
        if failures:
            raise failures.pop()
        return BUSY

    with serving(figures) as server, caplog.at_level(logging.ERROR):
        with pytest.raises(urllib.error.HTTPError, match="500"):
            scrape(server.address)
        assert "no figures" in caplog.text
        assert scrape(server.address).samples


@pytest.mark.slow
def test_the_end_waits_for_a_snapshot_and_for_no_scraper() -> None:
    inside, unpin_held, closed = threading.Event(), threading.Event(), threading.Event()
    asked: list[int] = []

    def figures() -> AgentFigures:
        asked.append(1)
        inside.set()
        assert unpin_held.wait(SCRAPE_TIMEOUT_S)
        return BUSY

    server = MetricsServer("127.0.0.1:0", figures)

    def end() -> None:
        server.close()
        closed.set()

    with connect(server) as scraper:
        scraper.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
        assert inside.wait(SCRAPE_TIMEOUT_S)
        ending = threading.Thread(target=end)
        ending.start()
        assert not closed.wait(0.3)
        unpin_held.set()
        assert closed.wait(SCRAPE_TIMEOUT_S)
        ending.join()
    assert len(asked) == 1
