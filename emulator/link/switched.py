"""A link whose frames pass a live switch: ``kvlane fabric switch``.

A process answers a pause too late for any headroom. So the NIC's port lies in the switch's process,
where it obeys and sends pauses, and credits hold the transport engine back priority by priority.
"""

from __future__ import annotations

import logging
import select
import socket
from collections.abc import Callable
from contextlib import ExitStack

import numpy as np

from emulator.link import cable
from emulator.link.cable import CREDIT_FRAMES, HEAD, MAX_BODY_BYTES, NIC_COUNTERS
from emulator.wire.frames import DSCP_SHIFT, PRIORITIES, Burst, Link, LinkWrapper
from emulator.wire.gid import gid_halves
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import ConfigError

_ANSWER_S, _RETRY_NS, _READ_BYTES = 10, 1_000_000, 1 << 18
_log = logging.getLogger(__name__)


class SwitchedLink(LinkWrapper):
    """The link below only keeps this NIC's address. Without its switch, it loses all frames."""

    def __init__(self, link: Link, switch: str) -> None:
        """Attach, or close the link below and raise ``ConfigError``."""
        super().__init__(link)
        self.on_pause: Callable[[int], None] = lambda _: None
        """Is told the priorities without credit, as bits."""
        self._switch, self._unsent, self._unread = switch, bytearray(), bytearray()
        self._sent = np.zeros(PRIORITIES, np.int64)
        self._state = np.zeros((len(NIC_COUNTERS), PRIORITIES), np.int64)
        self._is_up, self._has_more = True, False
        with ExitStack() as undo:
            undo.callback(link.close)
            try:
                self._socket = undo.enter_context(
                    socket.create_connection(parse_endpoint(switch), _ANSWER_S)
                )
                self._greet()
            except (OSError, UnicodeError) as error:
                raise ConfigError(
                    f"switch: {switch} does not answer as one "
                    f"({getattr(error, 'strerror', '') or error}); start `kvlane fabric switch`"
                ) from error
            # The NIC keeps one descriptor, and that of a closed connection would stay readable.
            self._poller = select.epoll()
            self._poller.register(self._socket, select.EPOLLIN)
            undo.pop_all()

    def _greet(self) -> None:
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket.sendall(
            cable.message(cable.HELLO, b"", (*gid_halves(self.gid), self.udp_port))
        )
        with self._socket.makefile("rb", buffering=0) as stream:
            head = HEAD.unpack((stream.read(HEAD.size) or b"").ljust(HEAD.size, b"\0"))
            if (kind := head[0]) == cable.REFUSAL:
                raise ConfigError(f"switch: {(stream.read(200) or b'').decode(errors='replace')}")
        if kind != cable.HELLO:
            raise OSError("it speaks another protocol")
        self.priority_of = np.array(cable.priorities_in(head))
        """The priority of each DSCP, as the switch maps it."""
        self._socket.setblocking(False)

    def send(self, burst: Burst) -> int:
        """Accept all frames, so that no priority holds another back."""
        frames, arena = burst.frames.view(np.ndarray)[: burst.count], burst.arena.data
        for frame in frames.tolist() if self._is_up else ():
            self._unsent += HEAD.pack(*frame)
            self._unsent += arena[frame[0] : frame[0] + frame[1]]
        self._sent += np.bincount(
            self.priority_of[frames["tos"] >> DSCP_SHIFT], minlength=PRIORITIES
        )
        self._flush()
        return burst.count

    def _flush(self) -> None:
        try:
            if self._unsent:
                del self._unsent[: self._socket.send(self._unsent, socket.MSG_NOSIGNAL)]
        except BlockingIOError:
            pass
        except OSError:
            self._lose_switch()
        waiting = (self._sent - self._state[-2:].sum(axis=0)).tolist() if self._is_up else []
        self.on_pause(sum(1 << at for at, count in enumerate(waiting) if count >= CREDIT_FRAMES))

    def _lose_switch(self) -> None:
        if self._is_up:
            _log.warning("the switch at %s is gone; restart it and this program", self._switch)
            self._poller.unregister(self._socket)
        self._is_up, self._unsent, self._unread = False, bytearray(), bytearray()

    def receive(self, burst: Burst, now: int) -> int:  # noqa: ARG002
        """Take the frames and the credits that have come."""
        try:
            if self._is_up and not self._has_more:
                self._unread += (data := self._socket.recv(_READ_BYTES))
                if not data:
                    self._lose_switch()
        except BlockingIOError:
            if not self._unsent:
                return 0
        except OSError:
            self._lose_switch()
        self._parse(burst)
        self._flush()
        return burst.count

    def _parse(self, burst: Burst) -> None:
        unread, arena, frames = self._unread, burst.arena.data, list[tuple[int, ...]]()
        at = used = 0
        self._has_more = False
        while len(unread) >= at + HEAD.size:
            kind, length, *fields = HEAD.unpack_from(unread, at)
            if not 0 <= length <= MAX_BODY_BYTES or (kind < 0 and length != self._state.nbytes):
                self._lose_switch()
                break
            if len(body := unread[at + HEAD.size : at + HEAD.size + length]) < length:
                break
            if kind < 0:
                self._state = np.frombuffer(body, "<i8").reshape(-1, PRIORITIES)
            elif len(frames) < len(burst.frames) and used + length <= len(arena):
                arena[used : used + length] = body
                frames.append((used, length, *fields))
                used += length
            else:
                self._has_more = True
                break
            at += HEAD.size + length
        del unread[:at]
        burst.frames.view(np.ndarray)[: len(frames)], burst.count = frames, len(frames)

    def next_release(self, now: int) -> int | None:
        """Return when unread frames or unsent bytes want another call."""
        return now if self._has_more else now + _RETRY_NS if self._unsent else None

    def fileno(self) -> int:
        """Return a descriptor that is readable when the switch has sent something."""
        return -1 if self._poller.closed else self._poller.fileno()

    def counters(self) -> dict[str, int]:
        """Return those of the port too, for each priority that it has used."""
        used = np.flatnonzero(self._state.any(axis=0)).tolist()
        rows = zip(NIC_COUNTERS, self._state.tolist(), strict=True)
        own = {name.format(at): row[at] for name, row in rows for at in used}
        return super().counters() | own | {"link_down_events_phy": int(not self._is_up)}

    def close(self) -> None:
        """Leave the switch. A forked child leaves its parent attached."""
        self._is_up = False
        self._poller.close()
        self._socket.close()
        super().close()
