"""The accounts of held bytes, and their limits."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from dpu_agent.base.tenant_names import names_of, tenant_of
from dpu_agent.cache.store import BlockStore
from dpu_agent.config import AgentConfig
from dpu_agent.tenants.traffic import OTHER
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.tiers.ssd.persistent_room import PersistentRoom
from kvlane.errors import OverQuotaError

Sized = Sequence[Sequence[Any]]
"""Blocks as rows that begin with the stored key and the stored length."""


class Holds:
    """Protects blocks in the lowest tier. A block counts once, however many hold it."""

    def __init__(self, lowest: BlockStore, capacity_bytes: int, config: AgentConfig) -> None:
        assert lowest.held is not None
        self._lowest, self._keys, self._capacity_bytes = lowest, lowest.held, capacity_bytes
        self._accounts: dict[tuple[str, ...], int] = {}
        self._nbytes: Counter[tuple[str, ...]] = Counter()
        """Each account is named by those entries of the settings that cover its namespaces."""
        self._changes: list[tuple[tuple[str, ...], Sized, int]] | None = None
        self._named = set(config.tenants)
        self._room: PersistentRoom | None = None
        self.reconfigure(config)

    def share_room_with(self, room: PersistentRoom) -> None:
        """Count held and persistent blocks under one limit."""
        self._room = room
        room.follow_holds(self._by_share)

    def _by_share(self) -> list[int]:
        """Return the held bytes in the order of the shares. Any thread may ask."""
        if not (names := dict.fromkeys(each.name for each in self._lowest.owner_figures())):
            return [self.nbytes]
        sums = self.by_tenant(names)
        return [sums[name] for name in names]

    def reconfigure(self, config: AgentConfig) -> None:
        """Take new limits. Holds beyond them stay until they end."""
        quotas = config.tenant_table().quotas
        own = {name: entry.held_bytes for name, entry in config.tenants.items()}
        stored = {name: quota.stored_bytes for name, quota in quotas.items()}
        self._limits = {"held_bytes": own, "stored_bytes": stored}
        self._part = config.conversations.held_share

    @property
    def nbytes(self) -> int:
        """The room of all held blocks. Any thread may ask."""
        return sum(list(self._nbytes.values()))

    def admit(self, blocks: Sized, sign: int) -> None:
        """Keep the policy from refusing these blocks, or end that."""
        keys = key_rows([block[0] for block in blocks])
        self._keys.change(keys, np.zeros(len(keys), np.int64), 0, sign)

    def change(self, namespace: str, blocks: Sized, sign: int) -> None:
        """Hold blocks, or with ``sign`` -1 release them."""
        account = tuple(name for name in names_of(namespace) if name in self._named)
        self._change(account, blocks := [block for block in blocks if block[1]], sign)
        if self._changes is not None:
            self._changes.append((account, blocks, sign))

    def _change(self, account: tuple[str, ...], blocks: Sized, sign: int) -> None:
        keys = key_rows([block[0] for block in blocks])
        rooms = self._lowest.shape.rooms_of([block[1] for block in blocks])
        number = self._accounts.setdefault(account, len(self._accounts) + 1)
        self._nbytes[account] += self._keys.change(keys, rooms, number, sign)

    @contextmanager
    def undone_on_error(self) -> Iterator[None]:
        """Take the changes inside back if an exception ends them."""
        changes = self._changes = []
        try:
            yield
        except BaseException:
            for account, blocks, sign in reversed(changes):
                self._change(account, blocks, -sign)
            raise
        finally:
            self._changes = None

    @contextmanager
    def within_limits(self, namespace: str) -> Iterator[None]:
        """Raise ``OverQuotaError`` at the end if the held bytes have grown beyond a limit."""
        before = self._nbytes.total()
        yield
        if (added := self._nbytes.total() - before) <= 0:
            return
        for who, nbytes, most, remedy in self._figures(namespace):
            if nbytes > most:
                raise OverQuotaError(
                    f"{who} would hold {nbytes} bytes ({added} more than now), and the limit is "
                    f"{most}; release other holds, or raise {remedy}"
                )
        self._require_room(namespace, added)

    def _figures(self, namespace: str) -> Iterator[tuple[str, int, int, str]]:
        """Yield holder, held bytes, limit and setting for each limit of a namespace."""
        for setting, limits in self._limits.items():
            for name in filter(limits.get, names_of(namespace)):
                nbytes = sum(n for account, n in self._nbytes.items() if name in account)
                yield f"tenant {name!r}", nbytes, limits[name], f"its {setting}"
        whole = self._lowest.shape.capacity_bytes
        shares = {each.name: each.share_bytes for each in self._lowest.shares()} or {OTHER: whole}
        share = name if (name := tenant_of(namespace, shares)) in shares else OTHER
        most = int(self._part * self._capacity_bytes * shares[share] / whole)
        who = "the tenants without a share" if share == OTHER else f"tenant {share!r}"
        yield who, self.by_tenant(shares)[share], most, "conversations.held_share or the capacity"

    def _require_room(self, namespace: str, added_bytes: int) -> None:
        """Raise ``OverQuotaError`` if persistent blocks leave the holds too little room."""
        names = [each.name for each in self._lowest.owner_figures()]
        share = name if (name := tenant_of(namespace, dict.fromkeys(names))) in names else OTHER
        for fill in self._room.fills() if self._room and self._room.has_blocks else ():
            is_own = fill.share is None or names[fill.share] == share
            if is_own and fill.taken_bytes > fill.most_bytes:
                raise OverQuotaError(
                    f"persistent and held blocks would take {fill.taken_bytes} bytes of "
                    f"{fill.place} ({added_bytes} more than now), and the limit is "
                    f"{fill.most_bytes}; delete persistent blocks, release other holds, or raise "
                    f"nvme.capacity_bytes"
                )

    def by_tenant(self, among: Mapping[str, object] | None = None) -> Counter[str]:
        """Return the held bytes by the longest entry that covers them, and those of all others."""
        sums: Counter[str] = Counter()
        for account, nbytes in list(self._nbytes.items()):
            sums[next((name for name in account if among is None or name in among), OTHER)] += (
                nbytes
            )
        return sums
