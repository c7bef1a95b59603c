"""The format of audit records: one JSON object a line, chained by SHA-256, signed by Ed25519."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

Record = dict[str, Any]

FORMAT = 2
"""Format 2 adds the field ``address``. Hashes and signatures are those of format 1."""
LINE_START = b'{"seq":'
MAX_LINE_CHARS = 1 << 16
SIGNED_KINDS = frozenset({"start", "continue", "seal", "close"})
ORIGIN: Record = {"seq": 0, "kind": "close", "hash": "0" * 64}
"""Stands for the record before the first."""

_CONTEXT = b"kvlane audit 1\n"
_TYPES = {"seq": int, "time": str, "kind": str, "prev": str, "hash": str}
_canonical = json.JSONEncoder(separators=(",", ":"), sort_keys=True).encode
_compact = json.JSONEncoder(separators=(",", ":")).encode


def hash_of(record: Record) -> str:
    """Hash all fields but the hash and the signature."""
    covered = {name: value for name, value in record.items() if name not in ("hash", "signature")}
    return hashlib.sha256(_canonical(covered).encode()).hexdigest()


def next_record(
    last: Record, kind: str, time_ns: int, fields: Mapping[str, object], key: Ed25519PrivateKey
) -> Record:
    """Make the record that follows ``last``, and sign it if its kind is signed."""
    time = datetime.fromtimestamp(time_ns / 1e9, UTC).isoformat(timespec="microseconds")
    record = {"seq": last["seq"] + 1, "time": time, "kind": kind, **fields, "prev": last["hash"]}
    record["hash"] = hash_of(record)
    if kind in SIGNED_KINDS:
        record["signature"] = key.sign(_CONTEXT + record["hash"].encode()).hex()
    return record


def line_of(record: Record) -> str:
    """Format a record as one line of printable ASCII, whatever its texts contain."""
    return _compact(record) + "\n"


def parse_record(line: str | bytes) -> Record | None:
    """Return a line's record, or None unless it is well formed and matches its own hash."""
    try:
        record = json.loads(line, object_pairs_hook=_without_repeats)
        is_whole = (
            isinstance(record, dict)
            and all(type(record.get(name)) is kind for name, kind in _TYPES.items())
            and ("signature" in record) == (record["kind"] in SIGNED_KINDS)
            and record["hash"] == hash_of(record)
        )
    except (ValueError, RecursionError):
        return None
    return record if is_whole else None


def _without_repeats(pairs: list[tuple[str, Any]]) -> Record:
    """Refuse a repeated field, because the hash would cover only its last value."""
    record = dict(pairs)
    if len(record) != len(pairs):
        raise ValueError("a field is repeated")
    return record


def is_signed_by(record: Record, key: Ed25519PublicKey) -> bool:
    """Return whether a parsed record has a valid signature of this key."""
    try:
        signature = bytes.fromhex(record["signature"])
        key.verify(signature, _CONTEXT + record["hash"].encode())
    except (InvalidSignature, KeyError, TypeError, ValueError):
        return False
    return bool(signature.hex() == record["signature"])
