"""Windows: the sink and the last tokens of a conversation stay high, and its middle moves down."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from dpu_agent.conversations.tree import StoredBlock, Tree
from kvlane.control.v1.conversations_pb2 import ConversationRecord, ConversationTerms

_MOST_REMEMBERED = 1024
_MOST_SINK_BLOCKS = 64


def split_by_window(
    blocks: Sequence[StoredBlock], terms: ConversationTerms
) -> tuple[list[StoredBlock], list[StoredBlock]]:
    """Return the blocks of the sink and the window, and those of the middle."""
    first = blocks[-1].start + blocks[-1].size - terms.window_tokens if blocks else 0
    ends, middle = list[StoredBlock](), list[StoredBlock]()
    for block in blocks:
        is_middle = terms.sink_tokens <= block.start <= first - block.size
        (middle if is_middle and terms.window_tokens else ends).append(block)
    return ends, middle


class _Split(NamedTuple):
    """The last split of a conversation."""

    stamp: bytes
    sizes: tuple[int, int]
    """The tokens of sink and window."""
    tokens: int
    sink: list[StoredBlock]
    middle_end: int
    """The position behind the middle's last token."""


class Windows:
    """Remembers the last splits, so that a commit walks only the window. One thread uses it."""

    def __init__(self, tree: Tree) -> None:
        self._tree = tree
        self._splits: OrderedDict[bytes, _Split] = OrderedDict()

    def forget(self, conversation: bytes) -> None:
        """Have the next split name the whole middle, which a read may have promoted."""
        self._splits.pop(conversation, None)

    def split(
        self, record: ConversationRecord, base: bytes, kept_tokens: int
    ) -> tuple[list[StoredBlock], list[StoredBlock]]:
        """Return the newest version's sink and window, and what has newly left the window.

        Its first ``kept_tokens`` are those of the version with the stamp ``base``.
        """
        facts, newest = record.facts, record.facts.versions[-1]
        sizes = facts.terms.sink_tokens, facts.terms.window_tokens
        last, sink, middle_end = self._splits.pop(facts.id, None), list[StoredBlock](), -1
        is_same = last is not None and (last.stamp, last.sizes) == (base, sizes)
        if last and is_same and last.middle_end <= kept_tokens and last.tokens <= newest.tokens:
            sink, middle_end = last.sink, last.middle_end
        ends, middle = split_by_window(self._tree.path(record.tips[-1], middle_end), facts.terms)
        ends = [*sink, *ends]
        if middle:
            middle_end = middle[-1].start + middle[-1].size
        sink = [each for each in ends if each.start < facts.terms.sink_tokens]
        if middle_end > 0 and len(sink) <= _MOST_SINK_BLOCKS:
            self._splits[facts.id] = _Split(newest.stamp, sizes, newest.tokens, sink, middle_end)
            if len(self._splits) > _MOST_REMEMBERED:
                self._splits.popitem(last=False)
        return ends, middle
