"""Finds a tenant's cold blocks, and recodes them within its budget of processor time.

Only frames of calibrated steps are recoded, so a session that asked for exact blocks keeps them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece, copies_of, pieces
from dpu_agent.core.block_entries import Entries, TierReader, key_array, plain_entries
from dpu_agent.core.feature import AgentParts
from dpu_agent.offload.frames import Bytes
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.layout import padded
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.owner_names import tenant_id
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.upkeep.recoding.idle_times import DONE, DUE, IdleTimes
from kvlane.capsule import KeyArray
from kvlane.errors import KvlaneError
from kvlane.keys import key_names

_LOOKS_IN_IDLE_TIME, _LONGEST_REST_S, _TRY_AGAIN_S = 4, 60.0, 1.0
_REST_FACTOR = 100
"""After a look at all blocks, the recoder rests at least so many times as long."""
_log = logging.getLogger(__name__)


class Recoder:
    """Serves one entry of ``tenants``. Lives on the agent's loop."""

    def __init__(self, parts: AgentParts, name: str, idle: IdleTimes) -> None:
        tenants = parts.config().tenants
        self._parts, self._name, self._terms = parts, name, tenants[name]
        self._is_draining, self._ids = parts.agent.is_draining, _ids_under(name, tenants)
        self._blocks, self._environment = parts.blocks, parts.environment
        self._idle, self._began_s = idle, parts.environment.now_s()
        self._used_s: dict[bytes, float] = {}
        """The uses that ``_idle`` does not have yet."""
        self._urgent: set[bytes] = set()
        """The keys that wait for no look: they lie outside a window, or their turn has failed."""
        self._woken = asyncio.Event()
        self._looked_s = 0.0
        """The processor time of the present look."""

    def _now_s(self) -> float:
        return self._environment.now_s() - self._began_s

    def note_use(self, key: bytes) -> None:
        """Note that a host has stored or read a block; any thread may call."""
        self._used_s[key] = self._now_s()

    def note_outside(self, keys: KeyArray) -> None:
        """Note that blocks lie outside a conversation's window."""
        self._idle.mark(keys, DUE)
        self._urgent.update(key_names(keys))
        self._woken.set()

    async def keep_recoding(self) -> None:
        """Look for cold blocks until the agent stops."""
        rest_s = min(self._terms.cold_after_s / _LOOKS_IN_IDLE_TIME, _LONGEST_REST_S)
        look_at_s = 0.0
        while True:
            if self._now_s() >= look_at_s:
                self._looked_s, walk = 0.0, pieces(self._blocks.stores)
                while await self._recode_next(walk):
                    await self._recode_urgent()
                look_at_s = self._now_s() + max(rest_s, _REST_FACTOR * self._looked_s)
            await self._recode_urgent()
            pause_s = min(look_at_s - self._now_s(), _TRY_AGAIN_S if self._urgent else rest_s)
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._woken.wait(), pause_s)

    async def _recode_urgent(self) -> None:
        self._woken.clear()
        keys, self._urgent = key_rows(sorted(self._urgent)), set()
        copies = (piece for piece, _ in copies_of(self._blocks.stores, keys))
        while (len(keys) or self._used_s) and await self._recode_next(copies):
            pass

    async def _recode_next(self, walk: Iterator[Piece]) -> bool:
        """Recode the cold blocks of the next piece; return False if there is none."""
        if (due := await self._within_budget(partial(self._due, walk))) is None:
            return False
        reader, entries = self._blocks.reader(), plain_entries(due)
        for at in range(len(entries)):
            if await self._recode(reader, entries[at : at + 1].copy()):
                self._urgent.add(due.keys[at].tobytes())
        return True

    async def _within_budget[T](self, work: Callable[[], T]) -> T:
        """Do work in a thread, and rest for as long as its processor time demands."""

        def timed() -> tuple[T, float]:
            began_s = self._environment.thread_s()
            return work(), self._environment.thread_s() - began_s

        result, spent_s = await asyncio.to_thread(timed)
        self._parts.offload.counts["recoding_us"] += int(spent_s * 1e6)
        await asyncio.sleep(spent_s / self._terms.cold_cores - spent_s)
        return result

    def _due(self, walk: Iterator[Piece]) -> Piece | None:
        """Return the next piece's blocks that are cold, and may have a weaker step."""
        began_s = self._environment.thread_s()
        used_s, self._used_s = self._used_s, {}
        used_s = used_s.copy()  # another thread may still add to it
        self._idle.note_uses(key_rows(list(used_s)), np.fromiter(used_s.values(), float))
        if (piece := next(walk, None)) is not None:
            piece = piece.only(np.isin(self._parts.sources.ids_of(piece.owners), self._ids))
            now_s = self._now_s()
            piece = piece.only(self._idle.of(piece, now_s) <= now_s - self._terms.cold_after_s)
        self._looked_s += self._environment.thread_s() - began_s
        return piece

    async def _recode(self, reader: TierReader, entry: Entries) -> bool:
        """Recode one block; return whether to try again soon, because a host was using it."""
        keys, counts, files = key_array(entry), self._parts.offload.counts, self._parts.files
        if self._is_draining():
            return False
        if keys.tobytes() in self._used_s:
            return True  # with that use noted, it is cold only if it lies outside a window
        if files and not (files.log.takes_appends() and files.log.has_room()):
            return False  # a write would fail, or evict others
        frame = await self._within_budget(lambda: self._stronger(reader, entry))
        if frame is not None:
            async with self._blocks.replacing:
                if not await self._blocks.replace(keys, int(entry["checksum"][0]), frame):
                    return True
            counts["recoded_blocks"] += 1
            counts["recoded_saved_bytes"] += int(entry["length"][0]) - len(frame)
        self._idle.mark(keys, DONE)
        return False

    def _stronger(self, reader: TierReader, entry: Entries) -> Bytes | None:
        """Return a block's stronger frame, if it has one."""
        nbytes = int(entry["length"][0])
        frame = np.frombuffer(aligned_buffer(padded(nbytes)), np.uint8)
        try:
            if not reader.fill(entry, frame)[0]:
                return None  # it has gone, or the files have compressed it: it is not entropy-coded
            key, step = key_array(entry).tobytes(), self._terms.cold_step
            return self._parts.offload.recoded(key, frame[:nbytes], step)
        except KvlaneError as error:  # a host's RETRIEVE reports it, and makes the block due again
            _log.debug("a block of %r is not recoded: %s", self._name, error)
            return None


def _ids_under(name: str, tenants: Mapping[str, TenantConfig]) -> NDArray[np.uint64]:
    """Return the ids of the blocks for which an entry is the longest with a ``cold_step``."""

    def deciding(tenant: str) -> str:
        return next((e for e in names_of(tenant) if e in tenants and tenants[e].cold_step), "")

    return np.array([tenant_id(each) for each in tenants if deciding(each) == name], np.uint64)
