"""Address books: they map an IP address and port number to the GID of the listening NIC.

On a RoCE network the IP address is the GID (``MappedAddresses``). The GIDs of emulated devices on
one machine encode sockets instead, so each listener writes a note (``Rendezvous``).

A note is a file ``<port space>-<IP address>-<port>`` in the user's private folder
``$TMPDIR/kvlane-cm-<uid>``, and holds the GID in hexadecimal. The listener locks it (flock) and
finally removes it. An unlocked file was left by a dead process and is ignored. An empty file
holds a port that is bound and has no listener yet.
"""

from __future__ import annotations

import fcntl
import os
import stat
import tempfile
import time
import weakref
from contextlib import suppress
from ipaddress import IPv4Address, ip_address
from pathlib import Path
from typing import Protocol

from emulator.wire.gid import GID_BYTES, ipv4_gid
from emulator.wire.ip_cm import IpAddress, PortSpace
from kvlane.errors import CapacityError, ConfigError, VerbsError

EPHEMERAL_PORTS = range(32768, 61000)
"""The ports for listeners that ask for any port."""

_LOCK_TRIES = 20
_LOCK_PAUSE_S = 0.001


class Claim(Protocol):
    """The right to serve an address."""

    def release(self) -> None:
        """Release the address."""


class AddressBook(Protocol):
    """Maps addresses to the GIDs that serve them."""

    def claim(self, space: PortSpace, ip: IpAddress, port: int, gid: bytes) -> Claim:
        """Reserve an address for ``gid``; raise ``VerbsError`` if it is in use."""

    def resolve(self, space: PortSpace, ip: IpAddress, port: int) -> bytes | None:
        """Return the GID that serves an address, or ``None``."""


class _NoClaim:
    def release(self) -> None:
        """Do nothing."""


class MappedAddresses:
    """The address book of a network whose IP addresses are GIDs."""

    def claim(self, space: PortSpace, ip: IpAddress, port: int, gid: bytes) -> Claim:  # noqa: ARG002
        """Succeed always; the connection manager refuses a second listener."""
        return _NoClaim()

    def resolve(self, space: PortSpace, ip: IpAddress, port: int) -> bytes | None:  # noqa: ARG002
        """The address as a GID."""
        return ipv4_gid(ip) if isinstance(ip, IPv4Address) else ip.packed


class Note:
    """A listener's file, which is valid while it is locked."""

    def __init__(self, path: Path, fd: int) -> None:
        self._path = path
        self._fd = fd
        _notes.add(self)

    def release(self) -> None:
        """Remove the file."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # Unlink before unlocking, or this could remove the next listener's file.
            with suppress(FileNotFoundError):
                self._path.unlink()
            os.close(fd)

    def after_fork_in_child(self) -> None:
        """Close the child's descriptor, so that the lock ends with the parent."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


_notes: weakref.WeakSet[Note] = weakref.WeakSet()


def _leave_notes_to_parent() -> None:
    for note in list(_notes):
        note.after_fork_in_child()


os.register_at_fork(after_in_child=_leave_notes_to_parent)


class Rendezvous:
    """The address book for one user's listeners on this machine."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def claim(self, space: PortSpace, ip: IpAddress, port: int, gid: bytes) -> Claim:
        """Leave a note for an address."""
        self._make_folder()
        path = self._path(space, ip, port)
        while True:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            if not _lock_patiently(fd):
                os.close(fd)
                raise VerbsError(f"{ip} port {port} already has a listener")
            if _is_at(path, fd):
                break
            os.close(fd)  # its last owner removed it in between
        os.ftruncate(fd, 0)
        os.pwrite(fd, gid.hex().encode(), 0)
        return Note(path, fd)

    def resolve(self, space: PortSpace, ip: IpAddress, port: int) -> bytes | None:
        """Read the note for an address, or else the note for the wildcard address."""
        everywhere = ip_address("0.0.0.0" if ip.version == 4 else "::")
        return _read(self._path(space, ip, port)) or _read(self._path(space, everywhere, port))

    def _path(self, space: PortSpace, ip: IpAddress, port: int) -> Path:
        return self._folder / f"{space.name.lower()}-{ip}-{port}"

    def _make_folder(self) -> None:
        self._folder.mkdir(mode=0o700, exist_ok=True)
        found = self._folder.lstat()
        private = stat.S_IMODE(found.st_mode) & 0o077 == 0
        if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or not private:
            raise ConfigError(
                f"{self._folder} must be a folder of this user alone (mode 0700); remove it, or "
                f"set TMPDIR to a folder of your own"
            )


def _read(path: Path) -> bytes | None:
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW)
    except OSError:
        return None
    try:
        if os.fstat(fd).st_uid != os.getuid() or _lock(fd, fcntl.LOCK_SH):
            return None
        text = os.pread(fd, 2 * GID_BYTES, 0)
    finally:
        os.close(fd)
    return bytes.fromhex(text.decode()) if len(text) == 2 * GID_BYTES else None


def _lock(fd: int, kind: int) -> bool:
    """Try to lock a file without blocking."""
    try:
        fcntl.flock(fd, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _lock_patiently(fd: int) -> bool:
    """Try to lock a file exclusively, with retries because a reader may briefly hold the lock."""
    for _ in range(_LOCK_TRIES):
        if _lock(fd, fcntl.LOCK_EX):
            return True
        time.sleep(_LOCK_PAUSE_S)
    return False


def _is_at(path: Path, fd: int) -> bool:
    try:
        return os.path.samestat(path.stat(), os.fstat(fd))
    except FileNotFoundError:
        return False


def default_folder() -> Path:
    """Return the folder of this user's notes."""
    return Path(tempfile.gettempdir()) / f"kvlane-cm-{os.getuid()}"


def has_cm_listener(port: int) -> bool:
    """Return whether a program of this user listens on a port, at any address."""
    return any(map(_read, default_folder().glob(f"*-{port}")))


def address_book(*, gids_are_addresses: bool) -> AddressBook:
    """Return the address book that suits a device's kind of GIDs."""
    return MappedAddresses() if gids_are_addresses else Rendezvous(default_folder())


def claim_any(
    book: AddressBook, space: PortSpace, ip: IpAddress, gid: bytes, start: int
) -> tuple[int, Claim]:
    """Claim a free ephemeral port, searching from index ``start``."""
    count = len(EPHEMERAL_PORTS)
    for offset in range(count):
        port = EPHEMERAL_PORTS[(start + offset) % count]
        with suppress(VerbsError):
            return port, book.claim(space, ip, port, gid)
    raise CapacityError(f"all {count} ephemeral ports of {ip} are taken")
