"""Turns the lookups of a recording into the lines of a trace.

A lookup is one request, unless a chain hint follows. The driver asks for a long prompt in pieces
and stops at the first miss. Its hint names the whole prompt, so it takes the place of those pieces.
vLLM reports the blocks that a request lacks, and a full stretch of them has a sequel.
"""

from __future__ import annotations

import heapq
import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import count

import numpy as np

from kvlane.capsule import Opcode
from kvlane.control.v1.traffic_pb2 import RecordResponse
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.trace.shapes import BLOCK_BYTES, RECORDING, RECORDING_VERSION

_HINT, _LACK = 0, 3
_HELD_US = 2_000_000
"""A lookup waits so long for its hint, and for earlier lookups of other lanes."""


@dataclass(eq=False, slots=True)
class RecordedRequest:
    """One prompt. A piece that a hint has replaced has no ids."""

    time_us: int
    session: int
    block_tokens: int
    ids: list[int]

    def line(self, block_bytes: int) -> bytes:
        """Return the request in the Mooncake format. It has no length without ``block_tokens``."""
        fields = {
            "timestamp": self.time_us / 1000,
            "input_length": len(self.ids) * self.block_tokens,
            "output_length": 0,
            "block_tokens": self.block_tokens,
            BLOCK_BYTES: block_bytes,
            RECORDING: RECORDING_VERSION,
            "hash_ids": self.ids,
        }
        return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


class RecordedRequests:
    """Takes the responses of one recording, and gives its requests in the order of their times."""

    def __init__(self) -> None:
        self._held: list[tuple[int, int, RecordedRequest]] = []
        self._numbers = count()
        self._newest_us = 0
        self._pieces: dict[tuple[int, int], list[RecordedRequest]] = defaultdict(list)
        """The held MATCHes that no hint has claimed, by session and first id."""
        self._hinted: dict[int, list[int]] = {}
        """The end of the chain that a session's hints have named so far."""
        self._unfinished: dict[int, RecordedRequest] = {}
        """The held request whose lacked blocks a session is reporting."""

    def add(self, response: RecordResponse) -> None:
        """Take in some lookups."""
        ids = np.frombuffer(response.ids, "<u8").tolist()
        columns = response.times_us, response.sessions, response.opcodes, response.block_tokens
        end = 0
        for time_us, session, opcode, tokens, keys in zip(
            *columns, response.key_counts, strict=True
        ):
            request = RecordedRequest(time_us, session, tokens, ids[end : end + keys])
            end += keys
            self._newest_us = max(self._newest_us, time_us)
            if opcode == _HINT:
                self._follow_hint(session, request.ids)
                continue
            if opcode == _LACK and self._continues_lack(request):
                continue
            heapq.heappush(self._held, (time_us, next(self._numbers), request))
            if opcode == Opcode.MATCH:
                self._pieces[session, request.ids[0]].append(request)

    def take(self, *, is_last: bool = False) -> Iterator[RecordedRequest]:
        """Yield the requests that nothing can change any more."""
        while self._held and (is_last or self._held[0][0] < self._newest_us - _HELD_US):
            request = heapq.heappop(self._held)[2]
            if self._unfinished.get(request.session) is request:
                del self._unfinished[request.session]
            if request.ids:
                self._unlist(request)
                yield request

    def _continues_lack(self, stretch: RecordedRequest) -> bool:
        """Append a stretch of lacked blocks to the full one before it, if there is one."""
        request = self._unfinished.pop(stretch.session, stretch)
        if len(stretch.ids) == MAX_KEYS_PER_CAPSULE - 1:
            self._unfinished[stretch.session] = request
        if request is not stretch:
            request.ids += stretch.ids
        return request is not stretch

    def _follow_hint(self, session: int, stretch: list[int]) -> None:
        """A chain's stretches overlap by one key, and come last first."""
        later = self._hinted.pop(session, [])
        chain = stretch + later[1:] if later[:1] == stretch[-1:] else stretch
        if (head := self._claim(session, chain, 0)) is None:
            self._hinted[session] = chain
            return
        at = len(head.ids)
        while at < len(chain):
            if (piece := self._claim(session, chain, at)) is None:
                at += 1
                continue
            at += len(piece.ids)
            piece.ids = []
        head.ids = chain

    def _claim(self, session: int, chain: list[int], at: int) -> RecordedRequest | None:
        """Take the longest MATCH of the keys from a position on; of equal ones the newest."""
        pieces = self._pieces.get((session, chain[at]), ())
        fitting = [each for each in pieces if each.ids == chain[at : at + len(each.ids)]]
        piece = max(reversed(fitting), key=lambda each: len(each.ids), default=None)
        if piece is not None:
            self._unlist(piece)
        return piece

    def _unlist(self, request: RecordedRequest) -> None:
        name = request.session, request.ids[0]
        if request in self._pieces.get(name, ()):
            self._pieces[name].remove(request)
            if not self._pieces[name]:
                del self._pieces[name]
