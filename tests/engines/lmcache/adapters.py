"""An adapter made by LMCache's own factory, over memory like its own, driven as its threads do."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
from lmcache.v1.distributed.internal_api import L1MemoryDesc, L2StoreResult
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig
from lmcache.v1.memory_management import MemoryFormat, MemoryObjMetadata, TensorMemoryObj
from lmcache.v1.platform import consume_fd

from tests.support.waiting import is_readable

OBJECT_BYTES = 64 << 10
OBJECTS = 64
AGENT_OPTIONS = (
    "--link=pcie",
    f"--capacity={256 * OBJECT_BYTES}",
    f"--block-bytes={OBJECT_BYTES}",
)
LIMIT_S = 60


def object_keys(count: int, first: int = 0, **changed: Any) -> list[ObjectKey]:
    """Keys of a model's chunks."""
    told: dict[str, Any] = {"model_name": "model", "kv_rank": 1, **changed}
    numbers = range(first, first + count)
    return [ObjectKey(chunk_hash=number.to_bytes(32, "big"), **told) for number in numbers]


def adapter_config(target: str, **params: object) -> Any:
    """The plug-in's entry in LMCache's configuration."""
    return PluginL2AdapterConfig.from_dict(
        {
            "module_path": "host_driver.integrations.lmcache",
            "class_name": "KvlaneL2Adapter",
            "adapter_params": {
                "target": target,
                "driver": {"device_options": {"link": "pcie"}},
                **params,
            },
        }
    )


class Adapter:
    """One adapter and its arena; a call submits a task and waits for its end."""

    def __init__(self, target: str, pinned_bytes: int | None = None, **params: object) -> None:
        self.arena = torch.zeros(OBJECTS * OBJECT_BYTES, dtype=torch.uint8)
        config = adapter_config(target, **params)
        described = L1MemoryDesc(self.arena.data_ptr(), self.arena.numel(), 1, pinned_bytes)
        self.plugin: Any = create_l2_adapter(config, l1_memory_desc=described)

    def objects(self, count: int, first: int = 0, nbytes: int = OBJECT_BYTES) -> list[Any]:
        """Memory objects in the arena, from the place ``first`` on."""
        return [self._object(number, nbytes) for number in range(first, first + count)]

    def store(self, keys: Sequence[ObjectKey], objects: Sequence[Any]) -> L2StoreResult:
        task = self.plugin.submit_store_task(list(keys), list(objects))
        ended = self._wait(
            self.plugin.get_store_event_fd(),
            lambda: self.plugin.pop_completed_store_tasks() or None,
        )
        assert list(ended) == [task]
        return ended[task]

    def look_up(self, keys: Sequence[ObjectKey], dtype: torch.dtype | None = None) -> list[int]:
        """Positions of the keys that were found, which are locked now."""
        layouts = {0: MemoryLayoutDesc([torch.Size([1])], [dtype])} if dtype else {}
        task = self.plugin.submit_lookup_and_lock_task(list(keys), layouts)
        descriptor = self.plugin.get_lookup_and_lock_event_fd()
        found = self._wait(descriptor, lambda: self.plugin.query_lookup_and_lock_result(task))
        assert self.plugin.query_lookup_and_lock_result(task) is None
        return [i for i in range(len(keys)) if found.test(i)]

    def load(self, keys: Sequence[ObjectKey], objects: Sequence[Any]) -> list[int]:
        """Positions of the keys whose object came."""
        task = self.plugin.submit_load_task(list(keys), list(objects))
        descriptor = self.plugin.get_load_event_fd()
        loaded = self._wait(descriptor, lambda: self.plugin.query_load_result(task))
        assert self.plugin.query_load_result(task) is None
        return [i for i in range(len(keys)) if loaded.test(i)]

    def wait_for_stores(self, tasks: Sequence[int]) -> dict[int, L2StoreResult]:
        """How some stores ended that were submitted."""
        ended: dict[int, L2StoreResult] = {}

        def all_ended() -> bool | None:
            ended.update(self.plugin.pop_completed_store_tasks())
            return set(tasks) <= set(ended) or None

        self._wait(self.plugin.get_store_event_fd(), all_ended)
        return ended

    def wait_for_loads(self, tasks: Sequence[int]) -> list[Any]:
        """The bitmaps of some loads that were submitted."""
        ended: dict[int, Any] = {}

        def all_ended() -> bool | None:
            for task in set(tasks) - set(ended):
                if (loaded := self.plugin.query_load_result(task)) is not None:
                    ended[task] = loaded
            return len(ended) == len(tasks) or None

        self._wait(self.plugin.get_load_event_fd(), all_ended)
        return [ended[task] for task in tasks]

    def close(self) -> None:
        if self.plugin is not None:
            self.plugin.close()
            self.plugin = None

    def _wait[T](self, descriptor: int, fetch: Callable[[], T | None]) -> T:
        while True:
            assert is_readable(descriptor, LIMIT_S), "no word of a task's end"
            consume_fd(descriptor)
            result = fetch()
            if result is not None:
                return result

    def _object(self, number: int, nbytes: int) -> TensorMemoryObj:
        start = number * OBJECT_BYTES
        metadata = MemoryObjMetadata(
            shape=torch.Size([nbytes]),
            dtype=torch.uint8,
            address=start,
            phy_size=nbytes,
            fmt=MemoryFormat.KV_2LTD,
            ref_count=1,
        )
        memory = self.arena[start : start + nbytes]
        return TensorMemoryObj(raw_data=memory, metadata=metadata, parent_allocator=None)


def fill(objects: Sequence[Any], first: int = 1) -> None:
    """Give each object bytes of its own."""
    for number, each in enumerate(objects, first):
        each.raw_data.fill_(number)


def contents(objects: Sequence[Any]) -> list[int]:
    """Return the byte that fills each object, or -1 if its bytes differ."""
    values = [each.raw_data.unique().tolist() for each in objects]
    return [each[0] if len(each) == 1 else -1 for each in values]
