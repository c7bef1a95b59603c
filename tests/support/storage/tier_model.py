"""Tiers of blocks in plain Python, as docs/reference/sizing.md has them; the kernels' model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field


@dataclass
class PlainTier:
    """Least recently used, or first in, first out; hottest tiers come first in a hierarchy."""

    capacity: int
    keeps_copies: bool
    renews: bool = True
    """Whether a use counts: without it the oldest leaves, used or not."""
    refuses: Callable[[int], bool] = lambda _block: False
    blocks: dict[int, None] = field(default_factory=dict)
    """Oldest first."""
    counts: Counter[str] = field(default_factory=Counter)

    def touch(self, block: int) -> None:
        if self.renews and block in self.blocks:
            del self.blocks[block]
            self.blocks[block] = None

    def follow(self, block: int, earlier: Sequence[int]) -> None:
        """Let a new block leave just before the last of the earlier ones that is here."""
        order = [each for each in self.blocks if each != block]
        parents = [each for each in earlier if each in order]
        if self.renews and parents and block in self.blocks:
            order.insert(order.index(parents[-1]), block)
            self.blocks = dict.fromkeys(order)


@dataclass
class PlainTiers:
    """A hierarchy; serves one request after another."""

    tiers: Sequence[PlainTier]
    totals: Counter[str] = field(default_factory=Counter)
    parent: dict[int, int | None] = field(default_factory=dict)
    read: set[int] = field(default_factory=set)
    guessed: set[int] = field(default_factory=set)
    """Prefetched blocks that no request has hit yet."""

    def where(self, block: int) -> int | None:
        """The hottest tier that has a block."""
        return next((at for at, tier in enumerate(self.tiers) if block in tier.blocks), None)

    def serve(self, chain: Sequence[int]) -> list[int]:
        """One request; blocks of its prefix by tier."""
        self._learn(chain)
        found = [self.where(block) for block in chain]
        matched = found.index(None) if None in found else len(chain)
        served = [found[:matched].count(at) for at in range(len(self.tiers))]
        self.read |= set(chain[:matched])
        self.totals["prefetch_useful"] += len(self.guessed & set(chain[:matched]))
        self.guessed -= set(chain[:matched])
        for tier, hits in zip(self.tiers, served, strict=True):
            tier.counts["hits"] += hits
            for block in reversed(chain):
                tier.touch(block)
        self.totals["asked"] += len(chain)
        for place, block in enumerate(chain):
            lies = self.where(block)
            self.totals["stranded"] += place >= matched and lies is not None
            if lies != 0:
                self._bring(block, lies, is_prefix=place < matched)
                self.tiers[0].follow(block, chain[:place])
        return served

    def bring_ahead(self, block: int) -> bool:
        """Have a block that lies colder in the hottest tier; False when that refuses it, or when it
        would cost another one its place."""
        lies = self.where(block)
        assert lies
        if self._home(block, [0]) is None or not self._make_way():
            return False
        if not self.tiers[lies].keeps_copies:
            del self.tiers[lies].blocks[block]
        self.tiers[lies].counts["promoted"] += 1
        self.tiers[0].blocks[block] = None
        self.totals["prefetched"] += 1
        self.guessed.add(block)
        return True

    def _make_way(self) -> bool:
        """Have room in the hottest tier without the loss of any block."""
        hottest, colder = self.tiers[0], range(1, len(self.tiers))
        if len(hottest.blocks) < hottest.capacity:
            return True
        leaving = next(iter(hottest.blocks))
        if not any(leaving in self.tiers[at].blocks for at in colder):
            home = self._home(leaving, colder)
            if home is None or len(self.tiers[home].blocks) == self.tiers[home].capacity:
                return False
            self.tiers[home].counts["demoted"] += 1
            self.tiers[home].blocks[leaving] = None
        del hottest.blocks[leaving]
        self.tiers[1].touch(leaving)
        self._waste(leaving)
        return True

    def _waste(self, leaving: int) -> None:
        """A block has left the hottest tier."""
        if leaving in self.guessed:
            self.guessed.remove(leaving)
            self.totals["prefetch_wasted"] += 1

    def orphans(self) -> int:
        """Blocks that lie somewhere while one before them does not."""
        return sum(not self._is_reached(block) for block in self.present())

    def present(self) -> set[int]:
        """Blocks that lie somewhere."""
        return {block for tier in self.tiers for block in tier.blocks}

    def _is_reached(self, block: int | None) -> bool:
        while block is not None:
            if self.where(block) is None:
                return False
            block = self.parent[block]
        return True

    def _learn(self, chain: Sequence[int]) -> None:
        named: set[int] = set()
        for before, block in zip([None, *chain], chain, strict=False):
            if block not in named:
                self.parent[block] = before
                named.add(block)

    def _bring(self, block: int, lies: int | None, *, is_prefix: bool) -> None:
        home = self._home(block, range(len(self.tiers) if lies is None else lies))
        if lies is not None and home is not None and not self.tiers[lies].keeps_copies:
            del self.tiers[lies].blocks[block]
        if home is None:
            self.totals["refused"] += lies is None
        else:
            if is_prefix and lies is not None:
                self.tiers[lies].counts["promoted"] += 1
            else:
                self.tiers[home].counts["stored"] += 1
            self._put(block, home)

    def _home(self, block: int, choices: Sequence[int]) -> int | None:
        """The hottest of some tiers that takes a block in, unless one before it has it."""
        for at in choices:
            if block in self.tiers[at].blocks:
                return None
            if not self.tiers[at].refuses(block):
                return at
            self.tiers[at].counts["passed_by"] += 1
        return None

    def _put(self, block: int, home: int) -> None:
        tier = self.tiers[home]
        if len(tier.blocks) < tier.capacity:
            tier.blocks[block] = None
            return
        leaving = next(iter(tier.blocks))
        del tier.blocks[leaving]
        tier.blocks[block] = None
        if home + 1 < len(self.tiers):
            self.tiers[home + 1].touch(leaving)
        if home == 0:
            self._waste(leaving)
        colder = self._home(leaving, range(home + 1, len(self.tiers)))
        if colder is not None:
            self.tiers[colder].counts["demoted"] += 1
            self._put(leaving, colder)
        elif self.where(leaving) is None:
            self._lose(leaving)

    def _lose(self, block: int) -> None:
        self.totals["dropped"] += 1
        self.totals["unread"] += block not in self.read
        self.totals["orphaning"] += any(self.parent[other] == block for other in self.present())
        self.read.discard(block)
