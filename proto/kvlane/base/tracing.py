"""The export of OpenTelemetry spans, which driver and agent share.

Spans go over HTTP, because a gRPC export could crash a forked child. The provider is private, so
the program's own tracing stays as it is.
"""

from __future__ import annotations

import re
import secrets
import sys
import threading
import time
from collections.abc import Mapping
from typing import Any

from kvlane.errors import ConfigError

_PATH = "/v1/traces"
_FLUSH_S = 2.0


def check_collector(endpoint: object) -> None:
    """Raise ``ConfigError`` unless the endpoint is empty or a URL."""
    if not isinstance(endpoint, str) or not re.fullmatch(r"(https?://[^\s/]+\S*)?", endpoint):
        raise ConfigError(
            f"{endpoint!r} is no collector; write a URL, such as http://127.0.0.1:4318"
        )


class _SystemIds:
    """Ids from the system's random source. OpenTelemetry's own come from the module ``random``,
    so equally seeded workers would make equal ids, and tracing would change a seeded run."""

    def generate_span_id(self) -> int:
        return 1 + secrets.randbelow((1 << 64) - 1)  # 0 is no valid id

    def generate_trace_id(self) -> int:
        return 1 + secrets.randbelow((1 << 128) - 1)

    def is_trace_id_random(self) -> bool:
        return True


class SpanExport:
    """Makes spans, and sends them in batches from a thread. A full queue loses spans."""

    def __init__(self, endpoint: str, service: str) -> None:
        try:
            from opentelemetry import trace
            from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
            from opentelemetry.sdk.resources import Resource
            from opentelemetry.sdk.trace import TracerProvider, export, sampling
        except ImportError as error:
            raise ConfigError("tracing needs OpenTelemetry; pip install 'kvlane[otel]'") from error
        self._api: Any = trace
        resource = Resource.create({"service.name": service})
        ids: Any = _SystemIds()
        self._provider = TracerProvider(
            sampling.ALWAYS_ON, resource, shutdown_on_exit=False, id_generator=ids
        )
        exporter = OTLPSpanExporter(endpoint.rstrip("/").removesuffix(_PATH) + _PATH)
        _keep_exporter_from_global_random()
        self._provider.add_span_processor(export.BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("kvlane")

    def is_caller_sampled(self) -> bool | None:
        """Return whether the caller's current span is sampled; None if it has none."""
        context = self._api.get_current_span().get_span_context()
        return bool(context.trace_flags.sampled) if context.is_valid else None

    def begin(
        self, name: str, kind: str, at_ns: int, facts: Mapping[str, Any], parent: bytes = b""
    ) -> tuple[Any, bytes]:
        """Begin a span at a monotonic time; return it with its trace id and span id.

        ``parent`` has such ids. Without it, the parent is the caller's current span.
        """
        api, context = self._api, None
        if parent:
            ids = int.from_bytes(parent[:16], "big"), int.from_bytes(parent[16:], "big")
            above = api.SpanContext(*ids, kind == "SERVER", api.TraceFlags(api.TraceFlags.SAMPLED))
            context = api.set_span_in_context(api.NonRecordingSpan(above))
        attributes = {f"kvlane.{fact}": value for fact, value in facts.items()}
        span = self._tracer.start_span(
            name, context, api.SpanKind[kind], attributes, start_time=_dated(at_ns)
        )
        own = span.get_span_context()
        return span, own.trace_id.to_bytes(16, "big") + own.span_id.to_bytes(8, "big")

    def end(self, span: Any, at_ns: int, error: str = "") -> None:
        """End a span, unless it has ended."""
        if span.is_recording():
            if error:
                span.set_status(self._api.StatusCode.ERROR, error)
            span.end(_dated(at_ns))

    def close(self) -> None:
        """Send the last spans, but wait only briefly for a collector that does not answer."""
        flush = threading.Thread(target=self._provider.shutdown, name="kvlane-flush", daemon=True)
        flush.start()
        flush.join(_FLUSH_S)


def _keep_exporter_from_global_random() -> None:
    """The exporter draws a retry's pause from ``random`` for every batch, and has no option."""
    for name, module in sys.modules.copy().items():
        if name.startswith("opentelemetry.exporter.otlp.") and "random" in vars(module):
            vars(module)["random"] = secrets.SystemRandom()


def _dated(monotonic_ns: int) -> int:
    return monotonic_ns + time.time_ns() - time.monotonic_ns()
