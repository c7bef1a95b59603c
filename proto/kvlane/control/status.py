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
_START = "Start one with `kvlane agent`, and check the address"
_CHECK_TLS = (
    "If one runs there, check that both ends have a TLS directory of one authority or neither has, "
    "and that the agent's certificate names this address"
)
_UNREACHABLE = (
    (r"connection refused", "the connection is refused", _START),
    (r"errors resolving|resolution failed", "the name cannot be resolved", "Check its spelling"),
    (r"peer name|hostname verif", "the certificate is for another name", _CHECK_TLS),
    (r"certificate.verify", "the certificate is not trusted", _CHECK_TLS),
    (r"failed to connect.*\b(ssl|tls)", "the TLS handshake has failed", _CHECK_TLS),
    (r"failed to connect.*(closed|reset|broken pipe|end of tcp)", "the peer hangs up", _CHECK_TLS),
    (r"closed|reset|broken pipe|end of tcp|cancelling|goaway", "the connection is lost", _START),
    (r"no route|unreachable", "no route leads there", "Check the address and the network"),
    (r"timed out|timeout", "the peer is silent", "Check the address and the firewalls"),
    (r"http/?1|http2|parsing", "the peer speaks another protocol", "Check the port"),
)
"""A pattern of gRPC's text, the cause and the remedy. The first that fits counts."""
_MISMATCH_FIELDS = ("name", "field", "stored", "offered")

_CLASS_BY_STATUS: dict[grpc.StatusCode, type[KvlaneError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: ProtocolError,
    grpc.StatusCode.NOT_FOUND: SessionNotFoundError,
    grpc.StatusCode.RESOURCE_EXHAUSTED: CapacityError,
    grpc.StatusCode.UNIMPLEMENTED: VersionMismatchError,
    grpc.StatusCode.DEADLINE_EXCEEDED: DeadlineError,
}
"""The fallback when the peer names no known class."""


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
    """The error that a client raises for a failed call to the agent at ``target``."""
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
        # gRPC's text ends with the system's reason, which serves if no pattern fits.
        fitting = (words for pattern, *words in _UNREACHABLE if re.search(pattern, text, re.I))
        cause, remedy = next(fitting, (text.rpartition(": ")[2], _START))
        return AgentUnreachableError(f"no kvlane agent answers at {target} ({cause}). {remedy}.")
    if named is None and code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return DeadlineError(
            f"the agent at {target} did not answer within {timeout_ms} ms. Check that "
            f"the address is reachable, or allow more time."
        )
    return _CLASS_BY_STATUS.get(code, KvlaneError)(
        f"the call to the agent at {target} ended with {code.name}: {text}"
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
