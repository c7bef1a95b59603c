"""``KvlaneHiCache`` keeps SGLang's hierarchical cache in an agent; see docs/engines.md.

An exception would kill the calling SGLang thread, so every failure after the start is a miss.
"""

from __future__ import annotations

import copy
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from queue import SimpleQueue
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.engine_pipeline import engine_root
from host_driver.integrations.generations import WholeCache
from host_driver.integrations.inventory import Inventory, Notice, Offer
from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.naming import named_by_content, of_tenant, within_limit
from host_driver.integrations.nonfinite import FloatLayout, FloatTest, NonfiniteDrops
from host_driver.integrations.releases import SGLANG
from host_driver.integrations.sent_transfer import SaveTerms
from host_driver.integrations.sglang.clears import Flushes, clear_namespace
from host_driver.integrations.sglang.hints import skips_load
from host_driver.integrations.sglang.metrics import TransferLog
from host_driver.integrations.sglang.namespace import (
    describe_pool,
    has_equal_ranks,
    require_like_first_pool,
    require_whole_drafts,
)
from host_driver.integrations.sglang.pages import Part, PoolPages, pages_of
from host_driver.integrations.sglang.prefixes import PoolPresence, usable_prefix
from host_driver.integrations.sglang.settings import HiCacheSettings
from host_driver.integrations.sglang.weights import (
    folder_name,
    follow_updates,
    served_version,
)
from host_driver.sync import SyncDpu
from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

with SGLANG.fitting():
    from sglang.srt.mem_cache.hicache_storage import (
        HiCacheStorage,
        PoolHitPolicy,
        PoolName,
        PoolTransferResult,
    )

_logger = logging.getLogger(__name__)

_EPOCH_BYTES = 16
_MEDIUM = "EXTERNAL"


@dataclass(slots=True)
class _Pool:
    """A host pool with its namespace."""

    pages: PoolPages
    namespace: Namespace
    floats: list[FloatLayout]
    """The values of each part of a page."""
    root: tuple[str, bytes] = ("", b"")
    """The weights' version and the root of all keys for it."""


@SGLANG.complete
class KvlaneHiCache(HiCacheStorage):
    """A thread-safe ``dynamic`` storage backend for SGLang."""

    rank_keyed_mha_drafts = True
    """Makes SGLang store a draft model's pages per rank, even if ranks share the main pages."""

    def __init__(self, storage_config: Any, _: Mapping[str, Any] | None = None) -> None:
        """Read the settings; an invalid one raises ``ConfigError``."""
        self._config = storage_config
        self._settings = HiCacheSettings.from_mapping(storage_config.extra_config or {})
        self._salt = self._settings.salt.encode()
        self._pools: dict[str, _Pool] = {}
        self._name = ""
        self._flushes: Flushes | None = None
        self.nonfinite, self._transfers = NonfiniteDrops(), TransferLog()
        follow_updates()
        self._first_folder_name = folder_name()
        self._link: AgentLink | None = None
        self._mover: Mover | None = None
        self._inventory: Inventory | None = None
        if self._settings.kv_events:
            if not hasattr(HiCacheStorage, "take_kv_events"):
                raise ConfigError("kv_events needs SGLang 1.0.1 or later; upgrade, or turn it off")
            self.publishes_kv_events = True
            # SGLang publishes a page once all shards have it. Equal ranks store only the first's.
            config, ranks = storage_config, storage_config.tp_size
            is_one = has_equal_ranks(config)
            self.kv_event_shard_count = config.attn_cp_size * (1 if is_one else ranks)
            self.kv_event_shard = config.tp_rank * config.attn_cp_size + config.attn_cp_rank

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Learn the page layout and connect. An unknown layout raises ``ConfigError``."""
        super().register_mem_pool_host(mem_pool_host)
        pool = self._describe(mem_pool_host, PoolName.KV)
        settings = self._settings
        namespace = of_tenant(settings.tenant, named_by_content("sglang", pool.namespace))
        self._link = link = AgentLink(
            settings.target,
            namespace,
            salt=self._salt,
            config=settings.driver,
            deadline_ms=settings.deadline_ms,
        )
        self._name = namespace.name
        self._flushes = Flushes(WholeCache([link.generations]).generation)
        self._mover = Mover([link])
        self.nonfinite = NonfiniteDrops(link.report_nonfinite)
        self._add(PoolName.KV, pool)
        if settings.kv_events:
            self._inventory = Inventory(self._are_stored)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: Any) -> None:
        """Add a further pool, for a model with several kinds of layers."""
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if host_pool_name not in self._pools:
            require_whole_drafts(self._config, host_pool, host_pool_name)
            first, pool = self._pools[PoolName.KV], self._describe(host_pool, host_pool_name)
            require_like_first_pool(first.namespace, pool.namespace, self._settings.driver.pipeline)
            self._add(host_pool_name, pool)

    def clear(self) -> None:
        """Clear this rank's namespace on all nodes; a refusal raises a ``KvlaneError``."""
        assert self._link is not None, "register_mem_pool_host comes first"
        clear_namespace(self._link, str(self._settings.driver.tls_directory), self._name)
        if self._inventory is not None:
            self._inventory.clear()

    def close(self) -> None:
        """End the connection; no transfer touches any pool when this returns."""
        for each in (self._flushes, self._inventory, self._link, self._mover):
            if each is not None:
                each.close()

    def get_stats(self) -> Any:
        """Return the pages and the rate of each transfer since the last call."""
        return self._transfers.take()

    def consumes_kv_hints(self) -> bool:
        """True: a request's hints may ask that its prompt be computed."""
        return True

    def pending_kv_events(self) -> int:
        """Return 1 if ``take_kv_events`` has events, or soon will, and else 0."""
        return int(self._inventory is not None and self._inventory.is_busy)

    def take_kv_events(self) -> list[Any]:
        """Return an event for each page that the agent has gained or lost."""
        return self._inventory.take_events() if self._inventory else []

    def batch_exists(self, keys: Sequence[str], extra_info: Any = None) -> int:
        """Return the length of the stored prefix, in pages."""

        def look(dpu: SyncDpu) -> int:
            parts = len(self._pools[PoolName.KV].pages.part_bytes)
            return dpu.match(self._keys(PoolName.KV, keys)) // parts

        return self._ask(look, 0) if keys and not skips_load(extra_info) else 0

    def batch_get_v1(
        self, keys: Sequence[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        """Retrieve pages into the host pool, and return each page's success."""
        return self._announced(self._fetch(PoolName.KV, keys, host_indices), extra_info)

    def batch_set_v1(
        self, keys: Sequence[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        """Store pages from the host pool, and return each page's success."""
        return self._announced(self._keep(PoolName.KV, keys, host_indices), extra_info)

    def batch_exists_v2(
        self, keys: Sequence[str], pool_transfers: Any = None, extra_info: Any = None
    ) -> Any:
        """Return the longest prefix for which every pool has the pages that it needs."""
        wanted = {
            transfer.name: max(1, len(transfer.keys or ())) if _is_trailing(transfer) else 0
            for transfer in pool_transfers or ()
            if transfer.hit_policy != PoolHitPolicy.BLOCK_GROUPS  # which limits no other pool
        }

        def look(dpu: SyncDpu) -> Any:
            stored = self._stored(dpu, [PoolName.KV, *wanted], keys)
            others = {name: PoolPresence(stored[name], last) for name, last in wanted.items()}
            found = usable_prefix(PoolName.KV, stored[PoolName.KV], others)
            return PoolTransferResult(found.pages, found.by_pool, found.lengths)

        nothing = PoolTransferResult.empty()
        return self._ask(look, nothing) if keys and not skips_load(extra_info) else nothing

    def batch_get_v2(self, transfers: Sequence[Any], extra_info: Any = None) -> dict[str, Any]:
        """``batch_get_v1`` for each of several pools."""
        moved = {t.name: self._fetch(t.name, t.keys or (), t.host_indices) for t in transfers}
        return self._announced(moved, extra_info)

    def batch_set_v2(self, transfers: Sequence[Any], extra_info: Any = None) -> dict[str, Any]:
        """``batch_set_v1`` for each of several pools."""
        moved = {t.name: self._keep(t.name, t.keys or (), t.host_indices) for t in transfers}
        return self._announced(moved, extra_info)

    # Without "interface_v1", SGLang copies each page and calls the following methods.

    def exists(self, key: str) -> bool:
        """Whether a page is stored."""
        return self.batch_exists([key]) == 1

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        """Retrieve a page as a flat tensor, or return None."""
        return self.batch_get([key], [target_location])[0]

    def set(
        self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None
    ) -> bool:
        """Store a flat tensor as a page, and return whether that succeeded."""
        return self.batch_set([key], [value])

    def batch_get(
        self, keys: Sequence[str], target_locations: Any = None, target_sizes: Any = None
    ) -> list[Any]:
        """Retrieve pages into ``target_locations`` or new tensors; a missing page is None."""

        def fetch(_: SyncDpu) -> list[Any]:
            given = target_locations or [None] * len(keys)
            pages = [
                self.mem_pool_host.get_dummy_flat_data_page() if page is None else page
                for page in given
            ]
            parts = self._split(pages)
            arrived = self._move(PoolName.KV, keys, parts, is_load=True)
            return [page if ok else None for page, ok in zip(pages, arrived, strict=True)]

        return self._ask(fetch, [None] * len(keys)) if keys else []

    def batch_set(
        self,
        keys: Sequence[str],
        values: Any = None,
        target_locations: Any = None,
        target_sizes: Any = None,
    ) -> bool:
        """Store flat tensors as pages, and return whether all succeeded."""

        def keep(_: SyncDpu) -> bool:
            return bool(self._move(PoolName.KV, keys, self._split(values), is_load=False).all())

        return self._ask(keep, False) if keys else True

    @SGLANG.fitting()
    def _describe(self, host_pool: Any, name: str) -> _Pool:
        pages = pages_of(host_pool)
        group = "" if name == PoolName.KV else str(name)
        namespace = describe_pool(self._config, host_pool, pages.part_bytes, self._settings, group)
        # A draft model's raw bytes may have another type than the one that the server names.
        is_named = name in (PoolName.KV, PoolName.SWA)
        kv_dtype = namespace.kv_dtype.partition(" ")[2] if is_named else ""
        return _Pool(pages, namespace, pages.floats(str(name), kv_dtype))

    def _announced[T](self, outcome: T, extra_info: Any) -> T:
        """Offer the pages that SGLang has described for a transfer, and return its outcome."""
        described = (getattr(extra_info, "extra_info", None) or {}).get("kv_event_metadata")
        if self._inventory is not None and described:
            notices = {page.encode(): _notice(event) for page, event in described.items()}
            self._inventory.offer(Offer.of(notices))
        return outcome

    def _are_stored(self, names: Sequence[bytes]) -> NDArray[np.bool_] | None:
        assert self._link is not None, "register_mem_pool_host comes first"
        keys = self._keys(PoolName.KV, [name.decode() for name in names])
        found = self._link.probe(keys)
        return None if found is None else _by_page(found, len(names))

    def _add(self, name: str, pool: _Pool) -> None:
        assert self._link is not None, "the pool of keys and values comes first"
        for memory in pool.pages.memory:
            self._link.register(memory)
        self._pools[name] = pool

    def _keys(self, name: str, hashes: Sequence[str]) -> KeyArray:
        """Keys of all parts of some pages, for the weights that the server has now."""
        pool = self._pools[name]
        if (folders := self._folder_names()) is None:  # a reload has overtaken this call
            folders = os.urandom(_EPOCH_BYTES)
        version = f"{served_version()} {folders.hex()}"
        known, root = pool.root
        if known != version:
            weights = within_limit(f"{pool.namespace.weights_version} {version}")
            namespace = replace(pool.namespace, weights_version=weights)
            root = engine_root(namespace, self._salt, self._settings.driver.pipeline)
            pool.root = (version, root)
        parts = range(len(pool.pages.part_bytes))
        names = [f"{page}/{part}".encode() for page in hashes for part in parts]
        keys: KeyArray = keys_by_root([root], names)[0]
        return keys

    def _folder_names(self) -> bytes | None:
        """Name the files of the start and of the last reload, or return None during the hashing."""
        first = self._first_folder_name.value
        last = folder_name().value
        return None if first is None or last is None else first + last

    def _split(self, pages: Sequence[Any]) -> list[Part]:
        split = self._pools[PoolName.KV].pages.split
        return [part for page in pages for part in split(page)]

    def _stored(
        self, dpu: SyncDpu, names: Sequence[str], hashes: Sequence[str]
    ) -> dict[str, NDArray[np.bool_]]:
        """Mark the stored pages of each pool, with one call to the agent."""
        keys = {name: self._keys(name, hashes) for name in names}
        found = dpu.exist(np.concatenate(list(keys.values())))
        ends = np.cumsum([len(chain) for chain in keys.values()])
        by_pool = np.split(found, ends[:-1])
        return {
            name: _by_page(part, len(hashes)) for name, part in zip(names, by_pool, strict=True)
        }

    def _fetch(self, name: str, hashes: Sequence[str], indices: Any) -> list[bool]:
        def fetch(_: SyncDpu) -> list[bool]:
            pages = self._pools[name].pages
            parts = pages.parts(indices, len(hashes))
            arrived = self._move(name, hashes, parts, is_load=True)
            pages.accept(indices, parts, arrived)
            return list(arrived.tolist())

        return self._ask(fetch, [False] * len(hashes)) if hashes else []

    def _keep(self, name: str, hashes: Sequence[str], indices: Any) -> list[bool]:
        def keep(_: SyncDpu) -> list[bool]:
            parts = self._pools[name].pages.parts(indices, len(hashes))
            return list(self._move(name, hashes, parts, is_load=False).tolist())

        return self._ask(keep, [False] * len(hashes)) if hashes else []

    def _move(
        self, name: str, hashes: Sequence[str], parts: Sequence[Part], *, is_load: bool
    ) -> NDArray[np.bool_]:
        """Load or save pages, and mark those whose parts have all moved."""
        assert self._mover is not None, "register_mem_pool_host comes first"
        ended: SimpleQueue[InPlaceJob] = SimpleQueue()
        keys, floats = self._keys(name, hashes), self._pools[name].floats
        test = None if is_load else FloatTest(floats * len(hashes), len(floats))
        job = InPlaceJob(keys, parts, ended.put, is_load=is_load, test=test)
        job.terms = SaveTerms(self._flushes.generation() if self._flushes else None)
        self._mover.submit(job)
        ended.get()
        self.nonfinite.add(job.nonfinite_blocks)
        self._transfers.add(job, len(hashes))
        return _by_page(job.ok, len(hashes))

    def _ask[T](self, operation: Callable[[SyncDpu], T], otherwise: T) -> T:
        """Return the operation's result, or ``otherwise`` after any error and without keys."""
        assert self._link is not None, "register_mem_pool_host comes first"
        try:
            if self._folder_names() is None:
                return otherwise
            return self._link.call(operation, otherwise)
        except Exception:
            _logger.exception("kvlane: a storage call of SGLang failed")
            return otherwise


def _notice(stored: Any) -> Notice:
    """Return a page's events. They name no owner, because routers skip owners unknown to them."""
    from sglang.srt.disaggregation.kv_events import BlockRemoved  # slow, and seldom needed

    stored = copy.copy(stored)
    stored.medium = _MEDIUM
    return Notice(stored, BlockRemoved(list(stored.block_hashes), _MEDIUM))


def _is_trailing(transfer: Any) -> bool:
    return bool(transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES)


def _by_page(parts: NDArray[np.bool_], pages: int) -> NDArray[np.bool_]:
    """For each page, whether all its parts are true."""
    whole: NDArray[np.bool_] = np.logical_and.reduce(parts.reshape(pages, -1), axis=1)
    return whole
