"""The tree of blocks. A version is one node, its tip, with the path from there to the root.

Equal prefixes are the same nodes, so a fork is one more reference to a tip. A node's ``refs`` count
its children and the versions that end in it; ``holds`` count those of them that are held.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple

import numpy as np

from dpu_agent.conversations.catalogue import Catalogue
from dpu_agent.offload.frames import data_key_id
from kvlane.control.conversations import TOKEN_BYTES, ListedBlock
from kvlane.control.v1.conversations_pb2 import ConversationRecord

_READ_AT_ONCE = 4096
_LISTED = "coalesce(key, stored_key), start, size, length, tokens"
_COLUMNS = f"stored_key, stored_length, {_LISTED}"


class StoredBlock(NamedTuple):
    """A ``ListedBlock`` behind its key and its greatest length as the tiers have them."""

    stored_key: bytes
    stored_length: int
    key: bytes
    start: int
    size: int
    length: int
    tokens: bytes
    """As they rest: encrypted, if they are longer than their ids."""

    @property
    def listed(self) -> ListedBlock:
        """The block as its host knows it."""
        return ListedBlock._make(self[2:])


def root_of(record: ConversationRecord) -> int:
    """Return the parent of a scope's first nodes, which is negative and has no row."""
    digest = blake2b(record.facts.namespace.encode(), digest_size=8, key=record.scope).digest()
    return -1 - (int.from_bytes(digest, "big") >> 1)


def _are_lost(key: bytes, tokens: bytes, destroyed_ids: Container[bytes]) -> bool:
    return not tokens or data_key_id(key, np.frombuffer(tokens, np.uint8)) in destroyed_ids


def token_key_ids(blocks: Sequence[StoredBlock]) -> set[bytes]:
    """Return the ids of the data keys that the blocks' tokens need."""
    sealed = (each for each in blocks if len(each.tokens) > TOKEN_BYTES * each.size)
    return {data_key_id(each.key, np.frombuffer(each.tokens, np.uint8)) for each in sealed}


def without_lost_tokens(
    blocks: Sequence[StoredBlock], destroyed_ids: Container[bytes]
) -> list[StoredBlock]:
    """Empty the tokens of destroyed data keys, so that they replace none in a shared node."""
    return [
        each._replace(tokens=b"") if _are_lost(each.key, each.tokens, destroyed_ids) else each
        for each in blocks
    ]


class Tree:
    """Changes need a transaction of the catalogue."""

    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self.collected = 0
        """Counts removed nodes, whose numbers new ones may get."""

    def _upwards(self, columns: str, tip: int, goes_on: str = "1", *values: int) -> list[Any]:
        """Select from a node and its ancestors, as long as the last one meets ``goes_on``."""
        return self._catalogue.run(
            "WITH RECURSIVE up AS (SELECT *, 1 AS walked FROM nodes WHERE id = ? UNION ALL "
            f"SELECT nodes.*, walked + 1 FROM nodes, up WHERE nodes.id = up.parent AND {goes_on}) "
            f"SELECT {columns} FROM up",
            tip,
            *values,
        )

    def path(self, tip: int, after: int = -1) -> list[StoredBlock]:
        """Return a version's blocks in order, as far as they end ``after`` a position."""
        rows = self._upwards(_COLUMNS, tip, "up.start + up.size > ?", after)
        blocks = map(StoredBlock._make, reversed(rows))
        return [block for block in blocks if block.start + block.size > after]

    def listed(self, tip: int, after: int) -> list[ListedBlock]:
        """Return the blocks that end ``after`` a position, as plain tuples for a host."""
        rows = self._upwards(_LISTED, tip, "up.start + up.size > ?", after)
        return [row for row in reversed(rows) if row[1] + row[2] > after]

    def keys(self, tips: Sequence[int]) -> list[bytes]:
        """Return the stored keys of these versions' blocks, as far as they have rows."""
        return [block.stored_key for _, block in self.nodes(tips).values() if block.length]

    def nodes(
        self, tips: Iterable[int], known: Container[int] = ()
    ) -> dict[int, tuple[int, StoredBlock]]:
        """Return the parent and the block of all nodes of some versions, parents first.

        The ``known`` nodes are left out, and so are their ancestors.
        """
        found: dict[int, tuple[int, StoredBlock]] = {}
        for tip in tips:
            branch, node, most = [], tip, 1
            rows: list[Any] = []
            while node > 0 and node not in found and node not in known:
                if not rows:
                    rows = self._upwards(f"parent, {_COLUMNS}", node, "walked < ?", most)[::-1]
                    most = min(4 * most, _READ_AT_ONCE)
                row = rows.pop()
                branch.append((node, (row[0], StoredBlock._make(row[1:]))))
                node = row[0]
            found.update(reversed(branch))
        return found

    def cut(self, tip: int, tokens: int) -> int:
        """Return the last node of a version that ends within so many tokens, or the root."""
        rows = self._upwards("id, parent, start + size", tip, "up.start + up.size > ?", tokens)
        return int(rows[-1][rows[-1][2] > tokens]) if rows else tip

    def ancestor(self, tip: int, depth: int) -> int:
        """Return a version's node that ends so many blocks, or the root."""
        rows = self._upwards("id, parent, depth", tip, "up.depth > ?", depth)
        return int(rows[-1][rows[-1][2] > depth]) if rows else tip

    def beyond(self, tip: int, other: int) -> tuple[int, list[StoredBlock]]:
        """Return the number of blocks that a version shares with another, and its further ones."""
        depth = min(self.measure(tip)[0], self.measure(other)[0])
        ours, theirs = self.ancestor(tip, depth), self.ancestor(other, depth)
        while ours != theirs and depth:
            depth -= 1
            ours, theirs = self.ancestor(ours, depth), self.ancestor(theirs, depth)
        rows = self._upwards(f"depth, {_COLUMNS}", tip, "up.depth > ?", depth)
        return depth, [StoredBlock._make(row[1:]) for row in reversed(rows) if row[0] > depth]

    def measure(self, tip: int) -> tuple[int, int]:
        """Return a version's numbers of blocks and of tokens."""
        rows = self._catalogue.run("SELECT depth, start + size FROM nodes WHERE id = ?", tip)
        return rows[0] if rows else (0, 0)

    def extend(
        self,
        root: int,
        tip: int,
        blocks: Sequence[StoredBlock],
        destroyed_ids: Container[bytes] | None = None,
    ) -> int:
        """Add blocks behind a node, and return the last one's node. It has no reference yet.

        A host's new tokens replace those of an equal node, which may have lost their data key.
        Older tokens may have lost theirs. They come with the ids of the destroyed keys, and
        replace only tokens that are absent or under one of these.
        """
        catalogue, known = self._catalogue, 0
        for block in blocks:
            found = catalogue.run(
                "SELECT id, tokens FROM nodes WHERE stored_key = ? AND parent = ? AND "
                "stored_length = ? AND start = ? AND size = ? AND length = ?",
                block.stored_key,
                tip,
                block.stored_length,
                *block[3:6],
            )
            if not found:
                break
            (tip, tokens), known = found[0], known + 1
            if block.tokens in (tokens, b""):
                continue
            if destroyed_ids is None or _are_lost(block.key, tokens, destroyed_ids):
                catalogue.run("UPDATE nodes SET tokens = ? WHERE id = ?", block.tokens, tip)
        if not (new := blocks[known:]):
            return tip
        first, depth = catalogue.number("SELECT max(id) FROM nodes") + 1, self.measure(tip)[0] + 1
        last = first + len(new) - 1
        rows = [
            (node, root, node - 1, node - first + depth, int(node < last), 0, *block)
            for node, block in enumerate(new, first)
        ]
        rows[0] = first, root, tip, *rows[0][3:]
        catalogue.insert("nodes", [(*r[:8], None, *r[9:]) if r[6] == r[8] else r for r in rows])
        self.refer(tip, 1)
        return last

    def refer(self, node: int, sign: int) -> None:
        """Add or remove one reference."""
        self._catalogue.run("UPDATE nodes SET refs = refs + ? WHERE id = ?", sign, node)

    def hold(self, tip: int, sign: int) -> list[tuple[bytes, int]]:
        """Add or remove a version's hold; return key and length of each block that this turns."""
        turning = int(sign < 0)
        rows = self._upwards("id, holds, stored_key, stored_length", tip, "up.holds = ?", turning)
        changes = [(sign, row[0]) for row in rows]
        self._catalogue.run_each("UPDATE nodes SET holds = holds + ? WHERE id = ?", changes)
        return [row[2:] for row in rows if row[1] == turning]

    def held(self) -> Iterator[list[tuple[int, bytes, int]]]:
        """Yield root, key and length of all held blocks, in pages."""
        columns, last = "id, root, stored_key, stored_length", 0
        statement = f"SELECT {columns} FROM nodes WHERE holds AND id > ? ORDER BY id LIMIT ?"
        while rows := self._catalogue.run(statement, last, _READ_AT_ONCE):
            yield [row[1:] for row in rows]
            last = rows[-1][0]

    def unheld_after(self, node: int) -> list[tuple[int, bytes, int]]:
        """Return node, key and length of the next page of blocks that are not held."""
        statement = (
            "SELECT id, stored_key, stored_length FROM nodes WHERE NOT holds AND id > ? "
            "ORDER BY id LIMIT ?"
        )
        return self._catalogue.run(statement, node, _READ_AT_ONCE)

    def collect(self, most: int) -> list[bytes]:
        """Remove up to so many nodes without a reference, and return their keys."""
        catalogue, keys = self._catalogue, list[bytes]()
        while len(keys) < most and (
            tip := catalogue.number("SELECT min(id) FROM nodes WHERE refs = 0")
        ):
            goes_on = "nodes.refs = 1 AND walked < ?"
            rows = self._upwards("id, parent, stored_key", tip, goes_on, most - len(keys))
            catalogue.run_each("DELETE FROM nodes WHERE id = ?", [row[:1] for row in rows])
            self.refer(rows[-1][1], -1)
            keys += [row[2] for row in rows]
            self.collected += len(rows)
        return keys

    @property
    def has_garbage(self) -> bool:
        """Whether ``collect`` would remove a node."""
        return bool(self._catalogue.run("SELECT 1 FROM nodes WHERE refs = 0 LIMIT 1"))

    def has_other_length(self, block: StoredBlock) -> bool:
        """Return whether some node has this block's key, but not its length."""
        statement = "SELECT 1 FROM nodes WHERE stored_key = ? AND length != ? LIMIT 1"
        return bool(self._catalogue.run(statement, block.stored_key, block.length))

    def has(self, stored_key: bytes) -> bool:
        """Return whether some node has this key."""
        return bool(
            self._catalogue.run("SELECT 1 FROM nodes WHERE stored_key = ? LIMIT 1", stored_key)
        )
