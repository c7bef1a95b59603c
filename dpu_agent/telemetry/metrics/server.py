"""The HTTP server for Prometheus and browsers. Each connection gets a thread and a timeout."""

from __future__ import annotations

import io
import logging
import socket
import socketserver
import threading
from collections.abc import Callable, Sequence
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import CollectorRegistry, PlatformCollector, ProcessCollector, make_wsgi_app

from dpu_agent.control.listeners import WILDCARDS, open_listeners
from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.trust import Trust
from dpu_agent.telemetry.metrics.collector import AgentCollector
from dpu_agent.telemetry.metrics.dashboard import Details, dashboard
from dpu_agent.telemetry.metrics.figures import AgentFigures
from dpu_agent.telemetry.metrics.history import Window
from dpu_agent.telemetry.metrics.live_page import CONTENT_POLICY
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.system.peers import Peer, peer_of
from kvlane.errors import ConfigError, PermissionDeniedError

_PATIENCE_S = 10.0
_MOST_SCRAPES = 8
"""The most trusted connections at a time, and the most others; further ones are closed at once."""
_STOP_POLL_S = 0.1
_PEER = "kvlane.peer"
_PLAIN_TEXT = ("Content-Type", "text/plain; charset=utf-8")
_PAGE_HEADERS = {
    "Content-Type": "text/html; charset=utf-8",
    "Content-Security-Policy": CONTENT_POLICY,
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}
_log = logging.getLogger(__name__)


class MetricsServer:
    """Serves metrics from construction until ``close``."""

    def __init__(
        self,
        listen: str,
        figures: Callable[[], AgentFigures],
        windows: Callable[[], Sequence[Window]] = tuple,
        trust: Trust | None = None,
        details: Callable[[Peer], Details | None] = lambda _: None,
    ) -> None:
        """Listen at ``host:port``, or raise ``ConfigError``; port 0 takes a free one. The server's
        threads call ``figures``, ``windows`` and ``details``."""
        host, port = parse_endpoint(listen)
        self._collector = AgentCollector(figures)
        registry = CollectorRegistry()
        registry.register(self._collector)
        ProcessCollector(registry=registry)
        PlatformCollector(registry=registry)
        self._trust = trust or Trust(SecurityConfig())
        try:
            self._server = _Server(host, port, self._trust)
        except OSError as error:
            raise ConfigError(
                f"metrics cannot be served at {listen} ({error.strerror or error}); stop what is "
                f"listening there, or choose another address or port"
            ) from error
        self._windows, self._details = windows, details
        self._scrape = make_wsgi_app(registry)
        self._server.set_app(_logged(self._answer))
        shown = f"[{host}]" if ":" in host else host
        self.address = f"{shown}:{self._server.server_port}"
        """``host:port`` as bound, so never with port 0."""
        self._thread = threading.Thread(
            target=self._server.serve_forever,
            args=(_STOP_POLL_S,),
            name="kvlane-metrics",
            daemon=True,
        )
        self._thread.start()

    def _answer(self, environ: Any, start_response: Any) -> Any:
        """Scrapers get the metrics at any path. Some of them accept HTML, but none XHTML."""
        try:
            self._trust.admit(environ[_PEER], "metrics.listen")
        except PermissionDeniedError as error:
            start_response("403 Forbidden", [_PLAIN_TEXT])
            return [f"{error}\n".encode()]
        is_browser = "application/xhtml+xml" in environ.get("HTTP_ACCEPT", "")
        if not is_browser or (environ["REQUEST_METHOD"], environ["PATH_INFO"]) != ("GET", "/"):
            return self._scrape(environ, start_response)
        if not (metrics := self._collector.collect()):
            start_response("503 Service Unavailable", [_PLAIN_TEXT])
            return [b"the agent is stopping\n"]
        address = environ.get("HTTP_HOST", self.address)
        text = dashboard(address, metrics, self._windows(), self._details(environ[_PEER]))
        start_response("200 OK", list(_PAGE_HEADERS.items()))
        return [text.encode()]

    def close(self) -> None:
        """Stop listening, and ask for no figures any more."""
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()
        self._collector.close()


def _logged(app: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a WSGI application so that its exceptions are logged."""

    def call(environ: Any, start_response: Any) -> Any:
        try:
            return app(environ, start_response)
        except Exception:
            _log.exception("a scrape failed")
            raise

    return call


class _Handler(WSGIRequestHandler):
    timeout = _PATIENCE_S
    server: _Server

    def get_environ(self) -> dict[str, Any]:
        """Add the caller."""
        return super().get_environ() | {_PEER: self.server.peers[self.connection]}

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - its name in the base
        """Do not log scrapes."""

    def get_stderr(self) -> io.StringIO:
        """Discard the traceback of a scraper that disconnects."""
        return io.StringIO()


class _Server(socketserver.ThreadingMixIn, WSGIServer):
    daemon_threads = True
    allow_reuse_port = False  # newer Pythons let two servers have one port, by turns

    def __init__(self, host: str, port: int, trust: Trust) -> None:
        is_ipv6 = ":" in host and host not in WILDCARDS
        self.address_family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
        self._trust, self._host, self._port = trust, host, port
        self.peers: dict[socket.socket, Peer] = {}
        """The caller of each open connection. Only the accepting thread adds any."""
        super().__init__((host, port), _Handler)

    def server_bind(self) -> None:
        if self._host in WILDCARDS:
            self.socket.close()
            [self.socket] = open_listeners(self._host, self._port)
        else:  # the base class would look up the host's name in DNS, which can be slow
            socketserver.TCPServer.server_bind(self)
        host, port, *_ = self.socket.getsockname()
        self.server_name, self.server_port = host, port
        self.setup_environ()

    def verify_request(self, request: Any, client_address: Any) -> bool:  # noqa: ARG002
        """Count untrusted connections apart, so that they cannot keep a scraper out."""
        try:
            peer = peer_of(request)
        except OSError:  # it has left
            return False
        verdicts = [*map(self._trust.covers, self.peers.copy().values())]
        if verdicts.count(self._trust.covers(peer)) >= _MOST_SCRAPES:
            return False
        self.peers[request] = peer
        return True

    def shutdown_request(self, request: Any) -> None:
        self.peers.pop(request, None)
        super().shutdown_request(request)

    def handle_error(self, request: Any, client_address: Any) -> None:  # noqa: ARG002
        _log.debug("a scrape was cut off", exc_info=True)
