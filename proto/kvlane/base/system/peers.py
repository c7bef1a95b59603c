"""The peer of a socket: its address, and its user if it is in this network namespace."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import Any, NamedTuple

IpAddress = IPv4Address | IPv6Address

_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST = 4, 20, 1
_TCP_LISTEN = 10
_ALL_BITS = 0xFFFF_FFFF
_REQUEST = struct.Struct("=IHH8x BB2xI 2s2s16s16sI II")
"""``nlmsghdr``, ``inet_diag_req_v2`` and its ``inet_diag_sockid`` (sock_diag(7))."""
_ANSWER = struct.Struct("=4xH10x xB2x 48x 12xII")
"""The message's type, and state, user and inode of ``inet_diag_msg``."""
_CREDENTIALS = struct.Struct("iIi")


class Peer(NamedTuple):
    """The other end of a connection."""

    host: IpAddress | None = None
    user: int | None = None
    """None for another machine or container."""


class _End(NamedTuple):
    host: IpAddress
    port: int

    @classmethod
    def of(cls, address: tuple[Any, ...]) -> _End:
        return cls(plain_address(address[0]), address[1])


def plain_address(written: str | bytes) -> IpAddress:
    """Return an address without its scope; IPv4 looks alike on both kinds of socket."""
    address = ip_address(ip_address(written).packed)
    return getattr(address, "ipv4_mapped", None) or address


def peer_of(stream: socket.socket) -> Peer:
    """Return the peer of an accepted TCP or Unix socket, or raise ``OSError`` if it has left."""
    if stream.family == socket.AF_UNIX:
        told = stream.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
        return Peer(user=_CREDENTIALS.unpack(told)[1])
    address = stream.getpeername()
    theirs, ours = _End.of(address), _End.of(stream.getsockname())
    interface = address[3] if theirs.host.version == 6 else 0
    found = _ask_linux(theirs, ours, interface)
    # qemu-user, gVisor and strict systemd units lack sock_diag. The tables are much slower.
    if found is None and _ask_linux(ours, theirs, interface) is None:
        rows = _rows_of(theirs.port, "tcp", "tcp6")
        found = next((owner for ends, owner in rows if ends == (theirs, ours)), None)
    # A local socket that was reset or closed meanwhile must not pass for another machine's.
    if found is None:
        stream.getpeername()
        return Peer(theirs.host)
    if not found.inode:
        raise ConnectionResetError("the peer has closed its socket")
    return Peer(theirs.host, found.user)


def peer_at_udp(host: str, port: int) -> Peer:
    """Return the peer that has bound a UDP socket to an IPv4 address."""
    bound = _End.of((host, port))
    users = {owner.user for ends, owner in _rows_of(port, "udp") if ends[0] == bound}
    return Peer(bound.host, users.pop() if len(users) == 1 else None)


def user_of_strangers() -> int | None:
    """Return the number that all users outside this user namespace have here, if there are any."""
    table = Path("/proc/self/uid_map")  # a kernel without user namespaces has none
    if not table.exists() or sum(map(int, table.read_text().split()[2::3])) == _ALL_BITS:
        return None
    return int(Path("/proc/sys/kernel/overflowuid").read_text())


class _Owner(NamedTuple):
    user: int
    inode: int
    """0 for a closed socket, whose user then seems to be root."""


def _ask_linux(own: _End, other: _End, interface: int) -> _Owner | None:
    """Return the owner of the TCP socket with these ends, if sock_diag finds it."""
    family = socket.AF_INET6 if own.host.version == 6 else socket.AF_INET
    request = _REQUEST.pack(
        *(_REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST),
        *(family, socket.IPPROTO_TCP, _ALL_BITS),
        *(own.port.to_bytes(2, "big"), other.port.to_bytes(2, "big")),
        *(own.host.packed, other.host.packed, interface),
        *(_ALL_BITS, _ALL_BITS),  # any cookie
    )
    kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK  # Linux answers before ``send`` returns
    with suppress(OSError), socket.socket(socket.AF_NETLINK, kind, _NETLINK_SOCK_DIAG) as linux:
        linux.send(request)
        answer = linux.recv(4096).ljust(_ANSWER.size, b"\0")
        message, state, user, inode = _ANSWER.unpack_from(answer)
        # For a remote peer, Linux answers with a local listener that has the same port number.
        if message == _SOCK_DIAG_BY_FAMILY and state != _TCP_LISTEN:
            return _Owner(user, inode)
    return None


def _rows_of(port: int, *tables: str) -> Iterator[tuple[tuple[_End, _End], _Owner]]:
    """Yield both ends and the owner of each socket with a local port, from tables of /proc/net."""
    for table in tables:
        with suppress(FileNotFoundError):  # IPv6 is off
            for line in Path("/proc/thread-self/net", table).read_text().splitlines()[1:]:
                row = line.split()
                if row[1].endswith(f":{port:04X}"):
                    ends = _listed_end(row[1]), _listed_end(row[2])
                    yield ends, _Owner(int(row[7]), int(row[9]))


def _listed_end(text: str) -> _End:
    words, port = text.split(":")
    numbers = [int(words[at : at + 8], 16) for at in range(0, len(words), 8)]
    return _End(plain_address(struct.pack(f"={len(numbers)}I", *numbers)), int(port, 16))
