"""Finds a tenant's cold blocks, and recodes them within its budget of processor time.

Only frames of calibrated steps are recoded, so a session that asked for exact blocks keeps them.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.core.block_entries import Entries, TierReader, key_array
from dpu_agent.core.feature import AgentParts
from dpu_agent.offload.frames import Bytes
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.layout import padded
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.sources import tenant_id
from kvlane.capsule import KeyArray
from kvlane.errors import KvlaneError
from kvlane.key_names import key_names

T = TypeVar("T")
_LOOKS_IN_IDLE_TIME, _LONGEST_REST_S, _TRY_AGAIN_S = 4, 60.0, 1.0
_DUE, _DONE = -math.inf, math.inf
_log = logging.getLogger(__name__)


class Recoder:
    """Serves one entry of ``tenants``. Lives on the agent's loop."""

    def __init__(self, parts: AgentParts, name: str) -> None:
        tenants = parts.config().tenants
        self._parts, self._name, self._terms = parts, name, tenants[name]
        self._is_draining, self._ids = parts.agent.is_draining, _ids_under(name, tenants)
        self._blocks, self._environment = parts.blocks, parts.environment
        self._idle_since_s: dict[bytes, float] = {}
        """The tenant's blocks at the last look. A restart counts as a use."""
        self._used_s: dict[bytes, float] = {}
        self._outside: set[bytes] = set()
        self._woken = asyncio.Event()

    def note_use(self, key: bytes) -> None:
        """Note that a host has stored or read a block; any thread may call."""
        self._used_s[key] = self._environment.now_s()

    def note_outside(self, keys: KeyArray) -> None:
        """Note that blocks lie outside a conversation's window."""
        known = self._idle_since_s
        if new := {name for name in key_names(keys) if known.get(name) != _DONE}:
            self._outside |= new
            self._woken.set()

    async def keep_recoding(self) -> None:
        """Look for cold blocks until the agent stops."""
        rest_s = min(self._terms.cold_after_s / _LOOKS_IN_IDLE_TIME, _LONGEST_REST_S)
        while True:
            self._woken.clear()
            outside, self._outside = self._outside, set()
            reader, pause_s = self._blocks.reader(), rest_s
            due = await self._within_budget(partial(self._due, reader, outside))
            for at in range(len(due)):
                if await self._recode(reader, due[at : at + 1].copy()):
                    pause_s = min(rest_s, _TRY_AGAIN_S)
            with suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._woken.wait(), pause_s)

    async def _within_budget(self, work: Callable[[], T]) -> T:
        """Do work in a thread, and rest for as long as its processor time demands."""

        def timed() -> tuple[T, float]:
            began_s = self._environment.thread_s()
            return work(), self._environment.thread_s() - began_s

        result, spent_s = await asyncio.to_thread(timed)
        self._parts.offload.counts["recoding_us"] += int(spent_s * 1e6)
        await asyncio.sleep(spent_s / self._terms.cold_cores - spent_s)
        return result

    def _due(self, reader: TierReader, outside: set[bytes]) -> Entries:
        """Return the entries of the blocks that are cold, and may have a weaker step."""
        entries, now_s = reader.entries(), self._environment.now_s()
        entries = entries[np.isin(entries["tenant"], self._ids)]
        used_s, self._used_s, since_s = self._used_s, {}, {}
        for name in key_names(key_array(entries)):
            known_s = self._idle_since_s.get(name, now_s)
            is_due = name in outside or known_s == _DUE
            since_s[name] = _DUE if is_due else used_s.get(name, known_s)
        self._idle_since_s = since_s
        return entries[np.fromiter(since_s.values(), float) <= now_s - self._terms.cold_after_s]

    async def _recode(self, reader: TierReader, entry: Entries) -> bool:
        """Recode one block; return whether to try again soon, because a host was using it."""
        keys, counts = key_array(entry), self._parts.offload.counts
        name, files = keys.tobytes(), self._parts.files
        if self._is_draining() or (name in self._used_s and self._idle_since_s[name] != _DUE):
            return False
        if files and not (files.log.takes_appends() and files.log.has_room()):
            return False  # a write would fail, or evict others
        frame, is_settled = await self._within_budget(lambda: self._stronger(reader, entry))
        if frame is not None:
            async with self._blocks.replacing:
                is_settled = await self._blocks.replace(keys, int(entry["checksum"][0]), frame)
            counts["recoded_blocks"] += is_settled
            counts["recoded_saved_bytes"] += is_settled * (int(entry["length"][0]) - len(frame))
        if is_settled:
            self._idle_since_s[name] = _DONE
        return not is_settled

    def _stronger(self, reader: TierReader, entry: Entries) -> tuple[Bytes | None, bool]:
        """Return a block's stronger frame, or else whether another try is of no use."""
        if (nbytes := int(entry["length"][0])) != entry["stored_length"][0]:
            return None, True  # the files have compressed it, so it is not entropy-coded
        frame = np.frombuffer(aligned_buffer(padded(nbytes)), np.uint8)
        try:
            if not reader.fill(entry, frame)[0]:
                return None, False
            key, step = key_array(entry).tobytes(), self._terms.cold_step
            return self._parts.offload.recoded(key, frame[:nbytes], step), True
        except KvlaneError as error:  # a host's RETRIEVE reports it, and makes the block due again
            _log.debug("a block of %r is not recoded: %s", self._name, error)
            return None, True


def _ids_under(name: str, tenants: Mapping[str, TenantConfig]) -> NDArray[np.uint64]:
    """Return the ids of the blocks for which an entry is the longest with a ``cold_step``."""

    def deciding(tenant: str) -> str:
        return next((e for e in names_of(tenant) if e in tenants and tenants[e].cold_step), "")

    return np.array([tenant_id(each) for each in tenants if deciding(each) == name], np.uint64)
