"""A request of a trace, and the collections that hold requests."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

MAX_BLOCK_ID = (1 << 64) - 1
"""A block's name is hashed into its key as 8 bytes."""
MAX_TOKENS = (1 << 63) - 1


@dataclass(frozen=True, slots=True)
class Request:
    """One prompt as a cache sees it."""

    timestamp_ms: float
    """Arrival after the start of the trace."""
    input_tokens: int
    output_tokens: int
    block_ids: tuple[int, ...]
    """Names of the prompt's blocks from its start, each 0 to 2^64 - 1."""


class StoredRequests:
    """Requests kept in memory at 8 bytes per block, so that a piped trace can be read again."""

    def __init__(self, requests: Iterable[Request]) -> None:
        self._times_ms = array("d")
        self._tokens = array("q")
        self._blocks = array("Q")
        self._ends = array("q")
        for request in requests:
            self._times_ms.append(request.timestamp_ms)
            self._tokens.append(min(request.input_tokens, MAX_TOKENS))
            self._tokens.append(min(request.output_tokens, MAX_TOKENS))
            self._blocks.extend(request.block_ids)
            self._ends.append(len(self._blocks))

    def __len__(self) -> int:
        return len(self._ends)

    def __iter__(self) -> Iterator[Request]:
        start = 0
        for at, end in enumerate(self._ends):
            input_tokens, output_tokens = self._tokens[2 * at : 2 * at + 2]
            blocks = tuple(self._blocks[start:end])
            yield Request(self._times_ms[at], input_tokens, output_tokens, blocks)
            start = end


class Sessions:
    """Remembers the latest turn of each session, to time and complete the next one."""

    def __init__(self) -> None:
        self._last: dict[str, Request] = {}
        self.completed_turns = 0
        """The number of turns that named only their new blocks."""

    def __contains__(self, session: str) -> bool:
        return session in self._last

    def time_after_ms(self, session: str, delay_ms: float) -> float:
        """Return the time that lies ``delay_ms`` after the session's latest turn."""
        last = self._last.get(session)
        return (last.timestamp_ms if last else 0) + delay_ms

    def remember(self, session: str, turn: Request) -> None:
        """Record the session's latest turn."""
        self._last[session] = turn

    def whole(self, session: str, turn: Request) -> Request:
        """Prepend the previous prompt to a turn that names only its new blocks, as aiperf's do.

        Such a turn is recognised by sharing no block with the previous prompt.
        """
        last = self._last.get(session)
        if last and turn.block_ids and not set(last.block_ids).intersection(turn.block_ids):
            self.completed_turns += 1
            turn = replace(
                turn,
                input_tokens=last.input_tokens + turn.input_tokens,
                block_ids=last.block_ids + turn.block_ids,
            )
        return turn
