"""The two places of an shm device's sockets. Each has its own rule for trusting a sender."""

from __future__ import annotations

import errno
import os
import socket
import stat
from contextlib import suppress

from kvlane.errors import ConfigError
from kvlane.transport.shm import messages

_ANYONE_SENDS = 0o666
_abstract_names: set[bytes] = set()
"""The names that the devices of this process hold."""


def new_socket() -> socket.socket:
    """Return an unbound Unix datagram socket that never blocks."""
    return socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)


class AbstractNamespace:
    """The abstract socket names of a network namespace. Only the same user is trusted."""

    requirement = "one host and network namespace, or the same directory"
    has_unique_names = True
    """Whether a sender's name proves which socket it is."""

    def __init__(self) -> None:
        self._names: list[bytes] = []

    def address(self, name: bytes) -> bytes:
        """Return the address of a socket."""
        return b"\0" + name

    def bind(self, unbound: socket.socket, name: bytes) -> None:
        """Give a socket its name."""
        unbound.bind(self.address(name))
        self._names.append(name)
        _abstract_names.add(name)

    def vouches_for(self, gid: bytes) -> bool:
        """Whether a device is trusted before any message from it: one of this process is."""
        return messages.socket_name(gid) in _abstract_names

    def trusts(self, _gid: bytes, uid: int) -> bool:
        """Whether a user may speak for a device."""
        return uid == os.geteuid()

    def close(self) -> None:
        """Forget the names, which end with their sockets."""
        _abstract_names.difference_update(self._names)


class SocketDirectory:
    """A directory of socket files. Whoever can write it is trusted."""

    has_unique_names = False

    def __init__(self, path: str) -> None:
        self._path = path
        self.requirement = f"one host, and the directory that is {path} here"
        self._names: list[bytes] = []
        self._opener_pid = os.getpid()
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        except (OSError, ValueError) as error:
            raise self._unusable(error) from error
        self._remove_stale()

    def address(self, name: bytes) -> bytes:
        """Return the address of a socket. It fits ``sun_path`` however long the real path is."""
        return b"/proc/self/fd/%d/%s" % (self._fd, name)

    def bind(self, unbound: socket.socket, name: bytes) -> None:
        """Create a socket's file, or raise ``ConfigError``."""
        try:
            unbound.bind(self.address(name))
            self._names.append(name)
            self._open_to_all(name)
        except OSError as error:
            raise self._unusable(error) from error

    def _open_to_all(self, name: bytes) -> None:
        """Undo the umask, without following a link that has replaced the file."""
        fd = os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=self._fd)
        try:
            if stat.S_ISSOCK(os.fstat(fd).st_mode):
                os.chmod(f"/proc/self/fd/{fd}", _ANYONE_SENDS)
        finally:
            os.close(fd)

    def vouches_for(self, _gid: bytes) -> bool:
        """Return True: a socket that receives here was created by a writer of the directory."""
        return True

    def trusts(self, gid: bytes, uid: int) -> bool:
        """Whether a user owns the device's file, which shows that it can write the directory."""
        try:
            return os.lstat(messages.socket_name(gid), dir_fd=self._fd).st_uid == uid
        except OSError:
            return False

    def _remove_stale(self) -> None:
        """Remove the sockets of killed processes, as far as this user may."""
        for name in map(os.fsencode, os.listdir(self._fd)):
            with suppress(OSError):
                if name.startswith(messages.NAME_PREFIX) and self._is_stale(name):
                    os.unlink(name, dir_fd=self._fd)

    def _is_stale(self, name: bytes) -> bool:
        if not stat.S_ISSOCK(os.lstat(name, dir_fd=self._fd).st_mode):
            return False
        with new_socket() as probe:
            return probe.connect_ex(self.address(name)) == errno.ECONNREFUSED

    def _unusable(self, error: Exception) -> ConfigError:
        cause = error.strerror if isinstance(error, OSError) else error
        return ConfigError(
            f"shared directory: cannot create sockets in {self._path}: {cause}; name a local "
            f"directory that exists, and that user {os.geteuid()} can read and write"
        )

    def close(self) -> None:
        """Remove this device's files. A forked child leaves them to its parent."""
        if os.getpid() == self._opener_pid:
            for name in self._names:
                with suppress(OSError):
                    os.unlink(name, dir_fd=self._fd)
        os.close(self._fd)
