"""Carry ``kvlane.errors`` across gRPC, so that the driver raises the agent's error class.

Every gRPC client sees the status code. Trailing metadata adds the class name, and the fields of a
class whose constructor takes more than a text.
"""

from __future__ import annotations

import json
import re

import grpc

from kvlane.errors import (
    GRPC_STATUS,
    AgentUnreachableError,
    CapacityError,
    DeadlineError,
    KvlaneError,
    NamespaceMismatchError,
    ProtocolError,
    SessionNotFoundError,
    VersionMismatchError,
    grpc_status_name,
)

ERROR_CLASS_KEY = "kvlane-error"
"""Metadata: name of the nearest class that is in ``GRPC_STATUS``."""
ERROR_FIELDS_KEY = "kvlane-error-fields-bin"
"""Metadata: JSON array of a ``NamespaceMismatchError``'s name, field, stored and offered."""

MAX_TEXT_BYTES = 1024
MAX_FIELD_BYTES = 256
"""Text and fields travel in HTTP/2 trailers, where escaping may triple their length. Beyond 8 KiB
of trailers, gRPC would report a metadata error instead."""

Metadata = tuple[tuple[str, str | bytes], ...]
"""Trailing metadata; values of keys in ``-bin`` are bytes."""

_CLASSES = {cls.__name__: cls for cls in GRPC_STATUS}
_START = "start one with `kvlane agent`, and check the address"
_CHECK_TLS = (
    "if one runs there, check that both ends have a TLS directory of one authority or neither has, "
    "and that the agent's certificate names this address"
)
_UNREACHABLE = (
    (r"connection refused", "the connection is refused", _START),
    (r"errors resolving|resolution failed", "the name cannot be resolved", "check its spelling"),
    (r"peer name|hostname verif", "the certificate is for another name", _CHECK_TLS),
    (r"certificate.verify", "the certificate is not trusted", _CHECK_TLS),
    (r"failed to connect.*\b(ssl|tls)", "the TLS handshake has failed", _CHECK_TLS),
    (r"failed to connect.*(closed|reset|broken pipe|end of tcp)", "the peer hangs up", _CHECK_TLS),
    (r"closed|reset|broken pipe|end of tcp|cancelling|goaway", "the connection is lost", _START),
    (r"no route|unreachable", "no route leads there", "check the address and the network"),
    (r"timed out|timeout|deadline", "the peer is silent", "check the address and the firewalls"),
    (r"http/?1|http2|parsing", "the peer speaks another protocol", "check the port"),
    (r"too many open files", "this process may open no more files", "raise `ulimit -n`"),
    (r"not permitted|permission denied", "this machine forbids it", "check its firewall"),
    (r"proxy", "a proxy does not pass it on", "check the proxy's settings"),
    (r"", "the connection has failed", _START),
)
"""A pattern of gRPC's text, the cause and the remedy. The first that fits counts."""
_MISMATCH_FIELDS = ("name", "field", "stored", "offered")

_SEE_LOG = "see the agent's log, and check that no proxy stands before it"
_CHECK_PEER = "check that the address is a kvlane agent's, and use the same release at both ends"
_ENDINGS: dict[str, tuple[type[KvlaneError], str, str]] = {
    "CANCELLED": (KvlaneError, "was broken off", "check that the agent runs, and try again"),
    "INVALID_ARGUMENT": (ProtocolError, "is not understood", _CHECK_PEER),
    "NOT_FOUND": (SessionNotFoundError, "names something that is not there", _CHECK_PEER),
    "UNIMPLEMENTED": (VersionMismatchError, "is unknown there", _CHECK_PEER),
    "INTERNAL": (KvlaneError, "has got an unreadable answer", _CHECK_PEER),
    "RESOURCE_EXHAUSTED": (CapacityError, "is too large, or one too many", "ask for less at once"),
    "PERMISSION_DENIED": (KvlaneError, "is turned away", _SEE_LOG),
    "UNAUTHENTICATED": (KvlaneError, "is turned away", _SEE_LOG),
    "DEADLINE_EXCEEDED": (
        DeadlineError,
        "got no answer within {timeout_ms} ms",
        "check that the address is reachable, or allow more time",
    ),
}
"""The class, the cause and the remedy of each status, where the peer names no known class."""
_OTHER_ENDING = KvlaneError, "has failed there", _SEE_LOG


def class_name_of(error: KvlaneError) -> str:
    """Name the nearest class of an error that is in ``GRPC_STATUS``."""
    return next(cls for cls in type(error).__mro__ if cls in GRPC_STATUS).__name__


def error_named(class_name: str, text: str) -> KvlaneError:
    """Rebuild an error whose class takes only a text."""
    return _CLASSES.get(class_name, KvlaneError)(text)


def status_of(error: KvlaneError) -> tuple[grpc.StatusCode, str, Metadata]:
    """Return the status code, details and trailing metadata for an error."""
    metadata: Metadata = ((ERROR_CLASS_KEY, class_name_of(error)),)
    if isinstance(error, NamespaceMismatchError):
        values = [_clipped(getattr(error, name), MAX_FIELD_BYTES) for name in _MISMATCH_FIELDS]
        encoded = json.dumps(values, ensure_ascii=False).encode()
        metadata += ((ERROR_FIELDS_KEY, encoded),)
    code = grpc.StatusCode[grpc_status_name(error)]
    return code, _clipped(str(error), MAX_TEXT_BYTES), metadata


def error_of(failure: grpc.RpcError, target: str, timeout_ms: int) -> KvlaneError:
    """The error that a client raises for a failed call to the agent at ``target``.

    It never quotes gRPC. Raise it from ``failure``, so that a traceback has gRPC's text.
    """
    code = failure.code()
    text = failure.details() or code.name
    metadata: dict[str, str | bytes] = {
        item.key: item.value for item in failure.trailing_metadata() or ()
    }
    named = metadata.get(ERROR_CLASS_KEY)
    if named == NamespaceMismatchError.__name__:
        return _mismatch_of(metadata.get(ERROR_FIELDS_KEY, b"")) or KvlaneError(text)
    if isinstance(named, str) and named in _CLASSES:
        return _CLASSES[named](text)
    if named is None and code is grpc.StatusCode.UNAVAILABLE:
        cause, remedy = explain_unreachable(text)
        cause = f"no kvlane agent answers at {target} ({cause})"
        return AgentUnreachableError.because(cause, remedy=remedy)
    cls, cause, remedy = _ENDINGS.get(code.name, _OTHER_ENDING)
    if named is not None:  # a newer agent's own words
        return cls(f"the agent at {target} answers: {text}")
    cause = f"the call to the agent at {target} {cause.format(timeout_ms=timeout_ms)}"
    return cls.because(cause, remedy=remedy)


def explain_unreachable(text: str) -> tuple[str, str]:
    """Return the cause and the remedy for gRPC's text of a failed connection."""
    return next(
        (cause, to_do) for each, cause, to_do in _UNREACHABLE if re.search(each, text, re.I)
    )


def _mismatch_of(encoded: str | bytes) -> NamespaceMismatchError | None:
    """Rebuild the error from the peer's fields; return None if they are malformed."""
    try:
        name, field, stored, offered = map(str, json.loads(encoded))
    except (ValueError, TypeError):
        return None
    return NamespaceMismatchError(name, field, stored, offered)


def _clipped(text: str, max_bytes: int) -> str:
    encoded = text.encode("utf-8", "replace")
    if len(encoded) <= max_bytes:
        return encoded.decode()
    return encoded[: max_bytes - 3].decode("utf-8", "ignore") + "..."
