"""The data keys that an agent has met and cannot use: it asks its cluster, and tells of a lack."""

from __future__ import annotations

import time
from collections.abc import Callable

from kvlane.errors import ConfigError, StorageError

_SHOWN_S = 300.0


class ForeignKeyError(ConfigError):
    """A frame's data key has never been here, so the frame is a copy of another node's."""


class OtherTenantsKeyError(StorageError):
    """A frame's data key is another tenant's, so this one can never read it."""


class MissingKeys:
    """Any thread may call."""

    def __init__(self) -> None:
        self.seek: Callable[[bytes], object] = lambda _key_id: None
        """Blocks while the other nodes are asked for a key, which then is in the directory."""
        self._failure = b"", 0.0, ""
        """The last key that was unusable, the end of the condition, and its cause."""

    def join(self, seek: Callable[[bytes], object]) -> None:
        """Have ``seek`` ask a cluster."""
        self.seek = seek

    def note_failure(self, key_id: bytes, cause: str) -> None:
        """Note a frame that cannot be decrypted, because its key is unusable."""
        self._failure = key_id, time.monotonic() + _SHOWN_S, cause

    def note_opened(self, key_id: bytes) -> None:
        """End the condition of a key that is usable now."""
        if key_id == self._failure[0]:
            self._failure = b"", 0.0, ""

    def causes(self) -> dict[str, str]:
        """Return the condition."""
        _, until_s, cause = self._failure
        return {"keys_missing": cause} if time.monotonic() < until_s else {}
