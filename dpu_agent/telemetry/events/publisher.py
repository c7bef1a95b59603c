"""The thread that publishes KV events over ZMQ and answers replay requests."""

from __future__ import annotations

import logging
import threading
import time

import zmq

from dpu_agent.base.supervisor import LoopThread
from dpu_agent.config import EventsConfig
from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.trust import Trust
from dpu_agent.telemetry.events.subscriber_ports import SubscriberPorts
from dpu_agent.telemetry.events.teller import EventTeller
from kvlane.errors import ConfigError
from kvlane.events.wire import END_OF_REPLAY, NUMBER_BYTES

_SIGN_OF_LIFE_S = 1.0
"""An idle agent sends an empty batch this often, so that subscribers notice a missed one."""
_REST, _LONGEST_REST_S = 20, 1.0
"""The thread rests ``_REST`` times as long as it worked. The upper limit keeps changes from piling
up under load."""
_STOP_POLL_S = 0.1
_LINGER_MS = 200
"""The time that the last batches get to leave at a stop."""
_END_WITHIN_S = 10.0
_log = logging.getLogger(__name__)


class EventPublisher:
    """Publishes events from construction until ``close``."""

    def __init__(
        self, config: EventsConfig, teller: EventTeller, trust: Trust | None = None
    ) -> None:
        """Raise ``ConfigError`` if an endpoint cannot be bound."""
        self._teller = teller
        self._topic = config.topic.encode()
        self._interval_s = config.interval_ms / 1000
        self._context = zmq.Context()
        self._ended, self._has_begun = threading.Event(), False
        self._ports = SubscriberPorts(config, trust or Trust(SecurityConfig()))
        try:
            self._news = self._bound(zmq.PUB, "events.endpoint")
            self._requests: zmq.Socket[bytes] | None = None
            if config.replay_endpoint:
                self._requests = self._bound(zmq.ROUTER, "events.replay_endpoint")
        except ConfigError:
            self._context.destroy(linger=0)
            self._ports.close()
            raise
        self.thread = LoopThread("events", self._publish_until_ended)

    def close(self) -> None:
        """Publish that all blocks are gone, and stop the thread."""
        self._ended.set()
        self.thread.join()
        # libzmq can hang here whatever the linger, which must not hold up a stop.
        ending = threading.Thread(target=self._context.destroy, args=(_LINGER_MS,), daemon=True)
        ending.start()
        ending.join(_END_WITHIN_S)
        self._ports.close()

    def _bound(self, kind: int, setting: str) -> zmq.Socket[bytes]:
        bound = self._context.socket(kind)
        # Connections inherit the values of the time of the bind.
        bound.linger = _LINGER_MS
        if kind == zmq.ROUTER:
            bound.sndhwm = 0  # no send limit, so that ZMQ never discards a part of a replay
        self._ports.open(setting, lambda path: bound.bind(f"ipc://{path}"))
        return bound

    def _publish_until_ended(self) -> None:
        if self._has_begun:  # the failure may have lost changes
            self._publish(*self._teller.everything())
        self._has_begun = True
        told_at = time.monotonic()
        while not self._ended.is_set():
            began = time.monotonic()
            for number, batch in self._teller.news():
                self._publish(number, batch)
                told_at = began
            if began - told_at > _SIGN_OF_LIFE_S:
                self._publish(*self._teller.sign_of_life())
                told_at = began
            rest_s = min(_REST * (time.monotonic() - began), _LONGEST_REST_S)
            self._answer_for(max(self._interval_s, rest_s))
        self._publish(*self._teller.farewell())

    def _publish(self, number: int, batch: bytes) -> None:
        self._news.send_multipart(self._message(number, batch))

    def _message(self, number: int, batch: bytes) -> list[bytes]:
        """Return the frames of a new or replayed batch."""
        return [self._topic, number.to_bytes(NUMBER_BYTES, "big"), batch]

    def _answer_for(self, seconds: float) -> None:
        """Answer replay requests for this many seconds."""
        until = time.monotonic() + seconds
        while (left := until - time.monotonic()) > 0 and not self._ended.is_set():
            if self._requests is None:
                self._ended.wait(left)
            elif self._requests.poll(int(1000 * min(left, _STOP_POLL_S)) + 1):
                self._answer(self._requests, self._requests.recv_multipart())

    def _answer(self, requests: zmq.Socket[bytes], request: list[bytes]) -> None:
        """A request is the sender's address, an empty frame and a number."""
        if len(request) != 3 or len(request[2]) != NUMBER_BYTES:
            _log.debug("a replay request with frames of %s bytes", [len(part) for part in request])
            return
        address, delimiter, wanted = request
        for number, batch in self._teller.since(int.from_bytes(wanted, "big")):
            requests.send_multipart([address, delimiter, *self._message(number, batch)])
        requests.send_multipart([address, delimiter, b"", END_OF_REPLAY, b""])
