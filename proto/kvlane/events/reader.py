"""A subscriber that tracks the blocks of one publisher of KV events."""

from __future__ import annotations

import time

import zmq

from kvlane.errors import PermissionDeniedError
from kvlane.events.directory import BlockDirectory
from kvlane.events.refusal import decode_refusal
from kvlane.events.wire import END_OF_REPLAY, NUMBER_BYTES, decode_batch

_PATIENCE_S = 5.0
"""The timeout for each batch of a replay, after which the replay is requested again."""
_DELIMITER = b""


class EventReader:
    """Follows a kvlane agent, or an engine that publishes as vLLM does.

    One thread calls ``update`` repeatedly. Without ``replay`` the reader knows only the events
    since it subscribed or last missed a batch.
    """

    def __init__(self, endpoint: str, replay: str = "", *, topic: str = "") -> None:
        """Endpoints look like ``tcp://dpu:5557``; the publisher may start later."""
        self.blocks = BlockDirectory()
        """The publisher's blocks."""
        self._context = zmq.Context()
        self._news = self._context.socket(zmq.SUB)
        self._news.rcvhwm = 0  # new batches queue here during a replay
        self._news.subscribe(topic)
        self._news.connect(endpoint)
        # libzmq hides the reason of a refusal, so a raw connection listens until the first batch.
        self._raw = self._context.socket(zmq.STREAM)
        self._raw.connect(endpoint)
        self._replay_endpoint = replay
        self._replay: zmq.Socket[bytes] | None = None
        """The socket of the replay in progress."""
        self._give_up_at = 0.0
        if replay:
            self._ask()

    @property
    def is_complete(self) -> bool:
        """True when no replay is in progress."""
        return self._replay is None

    def update(self, timeout_s: float = 0.0) -> None:
        """Apply all pending batches, waiting up to ``timeout_s`` for the first. Raises
        ``ProtocolError`` for a malformed batch, and ``PermissionDeniedError`` for a refusal."""
        until = time.monotonic() + timeout_s
        while self._next(until):
            until = 0.0
            self._raw.close(linger=0)
        reason = ""
        while not self._raw.closed and self._raw.poll(0):
            reason = decode_refusal(self._raw.recv_multipart()[1]) or reason
        if reason:
            raise PermissionDeniedError(reason)

    def _next(self, until: float) -> bool:
        """Handle one batch or the end of a replay; return False on a timeout."""
        left_ms = max(0, int(1000 * (until - time.monotonic())))
        if self._replay is None:
            if not self._news.poll(left_ms):
                return False
            self._take_news(*self._news.recv_multipart()[1:])
        elif self._replay.poll(left_ms):
            # Number and batch come last: some publishers have the topic before them, others not.
            self._take_replayed(*self._replay.recv_multipart()[-2:])
        else:
            if time.monotonic() > self._give_up_at:
                self._ask()
            return False
        return True

    def _take_news(self, number: bytes, payload: bytes) -> None:
        at, batch = int.from_bytes(number, "big"), decode_batch(payload)
        if self.blocks.take(at, batch):
            return
        if self._replay_endpoint:
            self._ask()
        else:
            self.blocks.take_replayed(at, batch)

    def _take_replayed(self, number: bytes, payload: bytes) -> None:
        self._give_up_at = time.monotonic() + _PATIENCE_S
        if number == END_OF_REPLAY:
            self._end_replay()
        else:
            self.blocks.take_replayed(int.from_bytes(number, "big"), decode_batch(payload))

    def _ask(self) -> None:
        """Request the missing batches on a new socket, which no earlier replay can reach."""
        self._end_replay()
        self._replay = self._context.socket(zmq.DEALER)
        self._replay.rcvhwm = 0
        self._replay.connect(self._replay_endpoint)
        wanted = self.blocks.wanted.to_bytes(NUMBER_BYTES, "big")
        self._replay.send_multipart([_DELIMITER, wanted])
        self._give_up_at = time.monotonic() + _PATIENCE_S

    def _end_replay(self) -> None:
        if self._replay is not None:
            self._replay.close(linger=0)
            self._replay = None

    def close(self) -> None:
        """End the subscription."""
        self._context.destroy(linger=0)

    def __enter__(self) -> EventReader:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()
