"""The file with a cluster's keys: one epoch and one key a line."""

from __future__ import annotations

import os
import secrets
from pathlib import Path

from dpu_agent.cluster.protocol.membership.key_ring import SECRET_BYTES, key_line, parse_keys
from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_text
from kvlane.errors import ConfigError


def read_keys(path: Path) -> dict[int, bytes]:
    """Return a file's keys by epoch, or raise ``ConfigError``."""
    try:
        return parse_keys(read_text(path), str(path))
    except (OSError, UnreadableFileError) as error:
        cause = cause_of(error)
        raise ConfigError(
            f"{path}: the key file cannot be read ({cause}); write one with "
            f"`kvlane cluster keygen FILE`, readable by the agent"
        ) from None


def _open_without_truncating(name: str, flags: int) -> int:
    """Open the file in place, so that it keeps its owner and a full disk loses no keys."""
    return os.open(name, flags & ~os.O_TRUNC | os.O_NONBLOCK, 0o600)


def add_key(path: Path) -> int:
    """Append a new key to a file, and return its epoch. A new file gets mode 0600."""
    try:
        with open(path, "wb", opener=_open_without_truncating) as file:
            text = read_text(path).rstrip()
            epoch = max(parse_keys(text, str(path))) + 1 if text else 1
            lines = [text, key_line(epoch, secrets.token_bytes(SECRET_BYTES))]
            file.write("".join(f"{line}\n" for line in lines if line).encode())
            file.truncate()  # the file may have had a longer encoding
    except (OSError, UnreadableFileError) as error:
        raise ConfigError(f"{path}: no key can be added ({error}); name another file") from None
    return epoch
