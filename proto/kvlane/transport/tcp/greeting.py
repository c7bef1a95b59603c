"""The start of a data connection: the dialling end names both queue pairs, and the other answers.

Their GIDs are random and come over the control plane, so they serve as a ticket for one use.
"""

from __future__ import annotations

import itertools
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import VerbsError
from kvlane.limits import MAX_DIALS, MAX_HELD_DIALS

MAGIC = b"\x89kv\xffane\x01"
"""No HTTP/2 preface, TLS record or length of a member's message begins with the first four bytes.
The last byte is the version of the frames."""
GREETING_BYTES = len(MAGIC) + 2 * 16
ACCEPTED = b"\x01"
UNKNOWN = b"\x02"

awaited: dict[bytes, Callable[[socket.socket], None]] = {}
"""The queue pairs of this process that wait for their connection, by its greeting."""


def greeting_of(dialling_gid: bytes, answering_gid: bytes) -> bytes:
    """Return the first bytes of the connection between two queue pairs."""
    return MAGIC + dialling_gid + answering_gid


def answer(stream: socket.socket, greeting: bytes) -> bool:
    """Give a connection to the queue pair that its greeting names; this waits for its device.

    Return False if there is none. The caller then keeps the socket until the peer closes it.
    """
    attach = awaited.pop(greeting, None)
    stream.send(UNKNOWN if attach is None else ACCEPTED, socket.MSG_NOSIGNAL)
    if attach is not None:
        attach(stream)
    return attach is not None


def dial(
    address: str, greeting: bytes, timeout_ms: float, is_wanted: Callable[[], bool]
) -> socket.socket:
    """Return an accepted connection to ``host:port``, or raise ``VerbsError``.

    A balancer may lead to other agents first. Those connections stay open meanwhile, so that one
    that counts connections moves on too. The search ends when ``is_wanted`` returns False.
    """
    until_s = time.monotonic() + timeout_ms / 1000
    strangers: deque[socket.socket] = deque()
    cause = "timed out"
    try:
        places = socket.getaddrinfo(*parse_endpoint(address), type=socket.SOCK_STREAM)
        for tried, place in enumerate(itertools.islice(itertools.cycle(places), MAX_DIALS)):
            left_s = until_s - time.monotonic()
            if left_s <= 0 or not is_wanted() or (tried >= 2 * len(places) and not strangers):
                break
            try:
                stream, is_accepted = _greet(place, greeting, left_s / min(len(places), 4))
            except OSError as error:
                cause = error.strerror or str(error)
                continue
            if is_accepted:
                return stream
            cause = "only other agents answer there"
            strangers.append(stream)
            if len(strangers) > MAX_HELD_DIALS:
                strangers.popleft().close()
    except OSError as error:
        cause = error.strerror or str(error)
    finally:
        for stream in strangers:
            stream.close()
    raise VerbsError(f"the data connection to {address} failed ({cause})")


def _greet(place: Any, greeting: bytes, timeout_s: float) -> tuple[socket.socket, bool]:
    with ExitStack() as undo:
        stream = undo.enter_context(socket.socket(place[0]))
        stream.settimeout(timeout_s)
        stream.connect(place[4])
        stream.sendall(greeting, socket.MSG_NOSIGNAL)
        answered = stream.recv(1)
        if not answered:
            raise ConnectionError("closed without an answer")
        undo.pop_all()
    return stream, answered == ACCEPTED
