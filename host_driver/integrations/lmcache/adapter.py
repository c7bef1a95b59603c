"""``KvlaneL2Adapter``: the plug-in that LMCache loads."""

from __future__ import annotations

import itertools
import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from lmcache.lmcache_native import Bitmap
from lmcache.v1.distributed.api import KeyEntry, KeyListPage
from lmcache.v1.distributed.internal_api import L2StoreResult
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface
from numpy.typing import NDArray

from host_driver.integrations.amd_gpus import amd_generation
from host_driver.integrations.engine_pipeline import element_type, engine_root, quantiser_of
from host_driver.integrations.lmcache.bookkeeping import Holding, Holdings, Locks
from host_driver.integrations.lmcache.clears import MemoryClears
from host_driver.integrations.lmcache.l1_memory import L1Memory, MemoryObject
from host_driver.integrations.lmcache.lookups import Lookups
from host_driver.integrations.lmcache.object_floats import STATE_TYPE, float_test_of
from host_driver.integrations.lmcache.object_keys import KeyMaker, ObjectKey
from host_driver.integrations.lmcache.object_store import ObjectStore
from host_driver.integrations.lmcache.results import Results
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.private_parts.lmcache import LmcachePart
from host_driver.integrations.releases import LMCACHE
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import ConfigError
from kvlane.keys import key_names, pack_keys

Keys = Sequence[ObjectKey]

_ASK_AFTER = 512
"""After this many stores, the adapter checks whether twice as many objects still exist."""

_logger = logging.getLogger(__name__)


@LMCACHE.complete
class KvlaneL2Adapter(L2AdapterInterface):
    """LMCache's L2 interface over an agent. Without the agent, tasks miss instead of raising."""

    def __init__(self, params: Mapping[str, Any], l1_memory_desc: Any = None) -> None:
        """``params`` holds ``AdapterSettings``; an invalid one raises ``ConfigError``."""
        LmcachePart.check_all()
        settings = AdapterSettings.from_mapping(params)
        if LmcachePart.CONFIG.caller().serde_config:
            raise ConfigError(
                'the bytes of a serialiser cannot be tested for NaN; remove "serde" from the '
                'adapter, and quantise or encrypt with "pipeline"'
            )
        super().__init__(int(settings.max_capacity_gb * (1 << 30)))
        namespace, pipeline = settings.namespace, settings.driver.pipeline
        root = engine_root(namespace, settings.salt.encode(), pipeline)
        tenant = settings.tenant if settings.tenant_by_salt else None
        self._maker = KeyMaker(root, settings.kv_dtype, tenant, amd_generation())
        self._kv_dtype = settings.kv_dtype
        self._typed_models: set[str] = set()
        """The models for which a lookup has named another type than that of states."""
        self._quantised_type = element_type(namespace) if quantiser_of(pipeline) else ""
        self._locks = Locks(time.monotonic_ns, int(settings.lock_s * 1e9))
        self._holdings = Holdings()
        self._stored_since_asked = 0
        self._store = ObjectStore(settings)
        with LMCACHE.fitting():
            self._clears = MemoryClears(self._store)
        self._memory = L1Memory(l1_memory_desc, self._store.register)
        self._numbers = itertools.count()
        self._stores: Results[L2StoreResult] = Results()
        self._loads: Results[Bitmap] = Results()
        self._lookups = Lookups(self._maker, self._store.find, self._take_found, self._store.rouse)

    def get_store_event_fd(self) -> int:
        """Return the descriptor that becomes readable when a store ends."""
        return self._stores.event_fd

    def get_lookup_and_lock_event_fd(self) -> int:
        """Return the descriptor that becomes readable when a lookup can be queried."""
        return self._lookups.results.event_fd

    def get_load_event_fd(self) -> int:
        """Return the descriptor that becomes readable when a load ends."""
        return self._loads.event_fd

    def submit_store_task(self, keys: list[Any], objects: list[Any]) -> int:
        """Start storing objects, and return the task's number."""
        number = next(self._numbers)
        with _or_else(self._stores, number, L2StoreResult(False, 0)):
            if self._quantised_type:
                _require_elements(objects, self._quantised_type)
            packed = self._keys_of_objects(keys, objects)
            sizes = [each.get_size() for each in objects]
            report = partial(self._end_store, number, keys, packed, sizes)
            blocks, generation = self._memory.blocks_of(objects), self._clears.generation_of(keys)
            is_hybrid = self._typed_models.issuperset(key.model_name for key in keys)
            test = float_test_of(objects, self._kv_dtype, is_hybrid=is_hybrid)
            self._store.move(
                packed, blocks, report, is_load=False, generation=generation, test=test
            )
        return number

    def pop_completed_store_tasks(self) -> dict[int, L2StoreResult]:
        """Return and forget the results of finished stores."""
        return self._stores.fetch_all()

    def submit_lookup_and_lock_task(
        self, keys: list[Any], group_layout_descs: dict[int, Any]
    ) -> int:
        """Queue a lookup of one model's objects, and return the task's number."""
        for group, layout in group_layout_descs.items() if keys else ():
            if layout.dtypes:  # LMCache's benchmark names none
                self._maker.learn_types(keys[0].model_name, group, layout.dtypes)
            if any(dtype != STATE_TYPE for dtype in layout.dtypes):
                self._typed_models.add(keys[0].model_name)
        number = next(self._numbers)
        self._lookups.submit(number, keys)
        return number

    def query_lookup_and_lock_result(self, task_id: int) -> Bitmap | None:
        """Return a lookup's hits once, or None while it runs."""
        found = self._lookups.fetch(task_id)
        return None if found is None else _bitmap(found)

    def submit_unlock(self, keys: list[Any]) -> None:
        """Release locks; this needs no agent, and cannot fail."""
        if keys:
            self._locks.release(key_names(self._maker.keys_of(keys)))

    def submit_touch(self, keys: list[Any]) -> None:
        """Mark objects as used, here and at the agent, without waiting."""
        self._notify_keys_accessed(keys)
        if keys:
            self._store.touch(self._maker.keys_of(keys))

    def submit_load_task(self, keys: list[Any], objects: list[Any]) -> int:
        """Start loading objects, and return the task's number."""
        number = next(self._numbers)
        with _or_else(self._loads, number, Bitmap(len(keys))):
            packed = self._keys_of_objects(keys, objects)
            report = partial(self._end_load, number, keys)
            self._store.move(packed, self._memory.blocks_of(objects), report, is_load=True)
        return number

    def query_load_result(self, task_id: int) -> Bitmap | None:
        """Return a load's successes once, or None while it runs."""
        return self._loads.fetch(task_id)

    def delete(self, keys: list[Any]) -> None:
        """Delete objects that are not locked."""
        packed = self._maker.keys_of(keys) if keys else pack_keys([])
        free = [i for i, key in enumerate(key_names(packed)) if not self._locks.held(key)]
        if free:
            self._record_gone(packed[free][self._store.delete(packed[free])])

    def list_l2_keys(
        self, model_name: str | None = None, page_size: int = 500, cursor: str | None = None
    ) -> KeyListPage:
        """List the objects that this adapter has stored, and that the agent still has.

        The agent knows only digests of LMCache's keys, so other servers' objects have no names.
        """
        held, next_cursor = self._holdings.page(model_name, page_size, cursor)
        packed = pack_keys(list(held))
        is_gone = self._store.missing(packed)
        self._record_gone(packed[is_gone])
        there = itertools.compress(held.values(), ~is_gone)
        entries = (KeyEntry(key.to_encoded_object_key(), nbytes) for key, nbytes in there)
        return KeyListPage(tuple(entries), next_cursor)

    def get_memory_tags(self) -> Any:
        """Describe the agent as remote DRAM."""
        # These types exist from LMCache 0.5.7 on, the first release that calls this method.
        from lmcache.v1.distributed.api import MemoryResidency, MemorySegment, MemoryTags

        return MemoryTags(MemorySegment.DRAM, MemoryResidency.REMOTE)

    def report_status(self) -> dict[str, Any]:
        """Return the adapter's health and counters."""
        return {
            "is_healthy": self._store.is_up,
            "type": "kvlane",
            "locked": len(self._locks),
            "refused_without_plugin": self._clears.refused_objects,
            **self._store.status(),
        }

    def close(self) -> None:
        """End all tasks and connections. LMCache may call this twice."""
        self._store.close()  # first, so that running tasks fail at once
        for tasks in (self._stores, self._loads, self._lookups):
            tasks.close()

    def _take_found(self, packed: KeyArray, found: NDArray[np.bool_]) -> None:
        count = int(np.count_nonzero(found))
        self._store.count_lookup(len(found), count)
        if count:
            self._locks.take(key_names(packed[found]))

    def _keys_of_objects(self, keys: Keys, objects: Sequence[MemoryObject]) -> KeyArray:
        groups = [(key.model_name, key.object_group_id) for key in keys]
        for (model, group), example in dict(zip(groups, objects, strict=True)).items():
            # LMCache's serialisers pass raw bytes; only a lookup names the types behind them.
            if (dtypes := _dtypes_of(example)) != [torch.uint8]:
                self._maker.learn_types(model, group, dtypes)
        return self._maker.keys_of(keys)

    def _end_store(
        self, number: int, keys: Keys, packed: KeyArray, sizes: list[int], job: InPlaceJob
    ) -> None:
        with _or_else(self._stores, number, L2StoreResult(False, 0)):
            is_new = job.statuses == KeyStatus.OK
            if is_new.any():
                held = zip(key_names(packed), map(Holding, keys, sizes), strict=True)
                self._record_stored(list(itertools.compress(held, is_new)))
            is_kept = bool(job.ok.all())
            moved_bytes = sum(itertools.compress(sizes, is_new)) if is_kept else 0
            self._stores.add({number: L2StoreResult(is_kept, moved_bytes)})

    def _end_load(self, number: int, keys: Keys, job: InPlaceJob) -> None:
        with _or_else(self._loads, number, Bitmap(len(keys))):
            self._notify_keys_accessed(list(itertools.compress(keys, job.ok)))
            self._loads.add({number: _bitmap(job.ok)})

    def _record_stored(self, held: Sequence[tuple[bytes, Holding]]) -> None:
        new = self._holdings.add(held)
        self._notify_keys_stored([each.key for each in new], [each.nbytes for each in new])
        self._stored_since_asked += len(new)
        if self._stored_since_asked >= _ASK_AFTER:
            self._stored_since_asked = 0
            asked = pack_keys(self._holdings.next_to_ask(2 * _ASK_AFTER))
            self._record_gone(asked[self._store.missing(asked)])

    def _record_gone(self, packed: KeyArray) -> None:
        gone = self._holdings.remove(key_names(packed))
        if gone:
            self._notify_keys_deleted([each.key for each in gone], [each.nbytes for each in gone])


def _dtypes_of(memory_object: Any) -> list[Any]:
    metadata = memory_object.metadata
    return list(metadata.dtypes or [metadata.dtype or torch.uint8])


def _require_elements(objects: Sequence[Any], kv_dtype: str) -> None:
    """Refuse objects of another type, which quantising would turn into noise."""
    for each in objects:
        for dtype in _dtypes_of(each):
            if str(dtype) != f"torch.{kv_dtype}":
                raise ConfigError(
                    f"an object holds {dtype}, but the pipeline quantises {kv_dtype}; correct "
                    f"kv_dtype, or use a lossless pipeline"
                )


@contextmanager
def _or_else(results: Results[Any], number: int, failed: Any) -> Iterator[None]:
    """Give a task that raises the result ``failed``, or LMCache would wait for ever."""
    try:
        yield
    except Exception:
        _logger.exception("kvlane: a task of LMCache failed")
        results.add({number: failed})


def _bitmap(which: NDArray[np.bool_]) -> Bitmap:
    count = int(np.count_nonzero(which))
    if count in (0, len(which)):
        return Bitmap(len(which), count)
    bitmap = Bitmap(len(which))
    bitmap.batched_set(np.flatnonzero(which).tolist())
    return bitmap
