"""A Unix socket at which a library listens behind a relay, and which no other user can reach."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from contextlib import suppress

from kvlane.errors import ConfigError

_PARENT = "/dev/shm"  # a container with a read-only root has no other writable folder


class PrivateSocket:
    """The socket is bound in a private folder, which goes at once, so a crash leaves no file."""

    def __init__(self, bind: Callable[[str], object]) -> None:
        """``bind`` must make the library listen at a path."""
        try:
            folder = tempfile.mkdtemp(prefix="kvlane-", dir=_PARENT)
        except (FileNotFoundError, PermissionError) as error:
            raise ConfigError(
                f"{_PARENT} takes no folder ({error.strerror}); mount a writable tmpfs there"
            ) from error
        path = os.path.join(folder, "socket")
        try:
            bind(path)
            self._fd = os.open(path, os.O_PATH)
        finally:
            with suppress(FileNotFoundError):
                os.unlink(path)
            os.rmdir(folder)
        self.path = f"/proc/self/fd/{self._fd}"
        """The path to which this process connects."""

    def close(self) -> None:
        """Give up the way to the socket."""
        os.close(self._fd)
