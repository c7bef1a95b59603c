"""Watch the agent's file descriptors; each host takes several.

Without a free descriptor the agent cannot even refuse a connection, and the host hangs. So the
agent keeps a few free, and refuses a session that would use them.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import logging
import os
import resource
from contextlib import ExitStack, suppress

from kvlane.errors import CapacityError
from kvlane.limits import MAX_UNIDENTIFIED_CONNECTIONS

_PER_CONNECTION = 3
"""A gRPC connection takes its TCP socket, and both ends of the relay's Unix socket."""
PER_HOST = _PER_CONNECTION + 1
"""A host also has a data connection."""
KEPT = 2 * _PER_CONNECTION + 3
"""Descriptors kept for a refusal, ``kvlane status``, a data connection and briefly opened files."""
LACKS = (errno.EMFILE, errno.ENFILE)
"""Error numbers for a process, or a system, that is out of descriptors."""
_FOR_CONTROL_PLANE = 14
"""Descriptors that the port and gRPC need to listen; with fewer gRPC aborts the process."""
_MOST_WANTED = 65536
_LOOK_EVERY_S = 5.0
_REMEDY = "raise the limit of open files: ulimit -n, or LimitNOFILE= of a systemd unit"
WITHOUT_DESCRIPTORS = f"no file descriptors left to start with; {_REMEDY}"
_log = logging.getLogger(__name__)


def raise_limit() -> None:
    """Raise the soft limit of open files, which is low by default for the sake of old programs."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = _MOST_WANTED if hard == resource.RLIM_INFINITY else min(hard, _MOST_WANTED)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))


def left(most: int = _MOST_WANTED) -> int:
    """Return how many more descriptors this process can open, up to ``most``.

    It tries the free numbers one by one, because thousands of segment files may have the others.
    """
    count = 0
    with suppress(OSError), ExitStack() as stack:
        first = number = os.open("/", os.O_PATH)
        stack.callback(os.close, first)
        while (count := count + 1) < most:
            os.close(number := fcntl.fcntl(first, fcntl.F_DUPFD_CLOEXEC, number + 1))
    return count


def require_for_session() -> None:
    """Raise ``CapacityError`` if a new session would use one of the ``KEPT`` descriptors."""
    if left(KEPT) < KEPT:
        # ``watch`` misses this: a refused host gives its descriptor back at once.
        _log.warning("a host is refused for lack of file descriptors; %s", _REMEDY)
        raise CapacityError(
            f"the agent has no file descriptors left for another host (its limit is {_limit()}); "
            f"on the agent's machine {_REMEDY}"
        )


def require_for_start() -> None:
    """Raise ``CapacityError`` if too few descriptors are left to serve any host."""
    if left(wanted := KEPT + _FOR_CONTROL_PLANE) < wanted:
        raise CapacityError(f"{WITHOUT_DESCRIPTORS} (it is {_limit()})")


def warn_of_few(sessions: int) -> None:
    """Log a warning if the descriptors do not suffice for this number of sessions."""
    room = max(0, left(sessions * PER_HOST + KEPT) - KEPT) // PER_HOST
    if room < sessions:
        _log.warning(
            "file descriptors will do for %d hosts at most, and sessions.max_sessions is %d; %s",
            room,
            sessions,
            _REMEDY,
        )


def most_unidentified() -> int:
    """Return the limit of unidentified connections, which get a quarter of the descriptors."""
    return max(1, min(MAX_UNIDENTIFIED_CONNECTIONS, _limit() // 4 // _PER_CONNECTION))


async def watch() -> None:
    """Log when descriptors run out, and when they are available again."""
    was_short = False
    while True:
        is_short = left(KEPT) < KEPT
        if is_short and not was_short:
            _log.error(
                "no file descriptors left (limit %d): hosts are refused; %s", _limit(), _REMEDY
            )
        elif was_short and not is_short:
            _log.info("there are file descriptors again")
        was_short = is_short
        await asyncio.sleep(_LOOK_EVERY_S)


def _limit() -> int:
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]
