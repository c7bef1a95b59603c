"""Requests of the C libraries, on a Unix socket that keeps message boundaries.

A request is a name, an origin and signed 64-bit words.
A reply is an errno, words, and perhaps descriptors.
With ETIMEDOUT, a word gives the milliseconds that the calling thread waits before it fails.
"""

from __future__ import annotations

import array
import errno
import os
import socket
import struct
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import NamedTuple, Protocol

from emulator.devices.granting import ProbedLimitError
from emulator.findings.ledger import Findings
from emulator.ibverbs.layout import MAX_WORDS, NAME_BYTES
from emulator.injection.injector import InjectedError
from emulator.nic.networks import NEIGHBOUR_TIMEOUT_MS, NoNeighbourError
from kvlane.errors import CapacityError, VerbsError

PROBED_ERRNOS = (
    *(errno.EOPNOTSUPP, errno.EPROTONOSUPPORT),
    *(errno.ENODEV, errno.EADDRINUSE, errno.ETIMEDOUT),
)
"""Libraries try each feature, local address, port and path, and go on after these."""
_RACING_THE_PEER = ("accept", "reject", "establish", "disconnect", "init_qp_attr")
"""A peer may end a connection at any time, so a refusal of these requests proves no mistake."""
ORIGIN = ContextVar("origin", default=0)
"""That of the request that this thread answers."""
_CREDENTIALS = struct.Struct("iII")


class ExplainedError(OSError):
    """A call fails, and a finding has told why."""


class Reply(NamedTuple):
    """The answer to a request. The descriptors are closed once they are sent."""

    words: Sequence[int] = ()
    fds: Sequence[int] = ()


class RequestHandler(Protocol):
    """The server's end of one socket. Its method ``on_NAME(*words)`` answers the request NAME.

    Such a method returns a ``Reply`` or None. It raises ``OSError`` to answer with that errno.
    """

    def interrupt(self) -> None:
        """End every wait for the program. Any thread may call, and holds no lock."""

    def close(self) -> None:
        """Release all that the program has left behind."""


def peer_of(channel: socket.socket) -> tuple[int, int]:
    """Return the process ID and the user ID of the other end."""
    raw = channel.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    pid, uid, _ = _CREDENTIALS.unpack(raw)
    return pid, uid


def read_request(channel: socket.socket) -> tuple[str, list[int]] | None:
    """Wait for a request; return None when the program has gone or sent something else.

    This sets ``ORIGIN``.
    """
    message = channel.recv(NAME_BYTES + 8 + 8 * MAX_WORDS)
    name = message[:NAME_BYTES].rstrip(b"\0").decode("ascii", "replace")
    if len(message) <= NAME_BYTES or len(message) % 8 or not name.isidentifier():
        return None
    origin, *words = array.array("q", message[NAME_BYTES:])
    ORIGIN.set(origin)
    return name, words


def text_of(words: Sequence[int]) -> str:
    """Return the C string that fills a request's words."""
    return os.fsdecode(array.array("q", words).tobytes().partition(b"\0")[0])


def answer(
    channel: socket.socket,
    handler: object,
    name: str,
    words: Sequence[int],
    findings: Findings | None = None,
    admit: Callable[[str, Sequence[int]], None] | None = None,
) -> None:
    """Carry a request out and reply. A refusal is explained, since an errno tells a user little.

    ``admit`` sees the request first, and may fail it.
    """
    code, reply = 0, Reply()

    def add_refusal(reason: object, *, is_probe: bool) -> None:
        line, is_probe = f"{name} is refused: {reason}", is_probe or name in _RACING_THE_PEER
        (findings or Findings()).add_refusal(line, ORIGIN.get(), is_probe=is_probe)

    try:
        if admit is not None:
            admit(name, words)
        reply = getattr(handler, f"on_{name}")(*words) or reply
    except (InjectedError, ExplainedError) as error:
        code = error.errno or errno.EIO
    except BlockingIOError:
        code = errno.EAGAIN
    except OSError as error:
        code = error.errno or errno.EIO
        add_refusal(error.strerror, is_probe=code in PROBED_ERRNOS)
        if isinstance(error, NoNeighbourError):
            reply = Reply([NEIGHBOUR_TIMEOUT_MS])
    except (VerbsError, CapacityError, ValueError) as error:
        code = errno.ENOMEM if isinstance(error, CapacityError) else errno.EINVAL
        add_refusal(error, is_probe=isinstance(error, ProbedLimitError))
    try:
        rights = socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", reply.fds)
        channel.sendmsg([array.array("q", [code, *reply.words])], [rights], socket.MSG_NOSIGNAL)
    finally:
        for fd in reply.fds:
            os.close(fd)
