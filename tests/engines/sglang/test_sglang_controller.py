"""SGLang's own cache controller writes prompts back and fetches them, with kvlane behind it.

Only its methods for storage are used: the rest of it wants a GPU.
"""

from __future__ import annotations

from queue import Queue
from threading import Event
from typing import Any

import torch

from host_driver.emulated import EmulatedOptions
from tests.engines.sglang.host_pools import PAGE, host_pool, page
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.driver.driver_calls import start_agent

# isort: split
# After ``host_pools``, without which it cannot be imported here.
from sglang.srt.managers.cache_controller import (
    HiCacheController,
    PrefetchOperation,
    StorageOperation,
)


def controller_of(storage: Any, pool: Any) -> HiCacheController:
    """A controller as it is after the start of a server with ``interface_v1``."""
    controller = HiCacheController.__new__(HiCacheController)
    controller.storage_backend, controller.page_size = storage, PAGE
    controller.mem_pool_host = controller.storage_host_pool = pool
    controller.page_get_func = controller._page_get_zero_copy
    controller.page_set_func = controller._page_set_zero_copy
    controller.prefetch_sync_queue = Queue()
    controller.storage_stop_event = Event()
    return controller


def fetched(controller: HiCacheController, hashes: list[str], slots: torch.Tensor) -> int:
    operation = PrefetchOperation("request", [])
    operation.hash_value, operation.host_indices = hashes, slots
    return controller._page_transfer(operation)


def test_a_prompt_is_written_back_and_fetched_by_another_server() -> None:
    agent = start_agent(EmulatedOptions(capacity=16 << 20))
    pool, other = host_pool(), host_pool()
    first, second = attach(agent.control, pool), attach(agent.control, other)
    hashes, slots = page_hashes(4, "controller"), pool.alloc(4 * PAGE)
    backup = StorageOperation(slots, [], hash_value=hashes)
    controller_of(first, pool)._page_backup(backup)
    assert backup.completed_tokens == 4 * PAGE

    other.kv_buffer.zero_()
    there, reader = other.alloc(4 * PAGE), controller_of(second, other)
    assert fetched(reader, hashes, there) == 4
    assert all(torch.equal(page(other, there, i), page(pool, slots, i)) for i in range(4))
    assert fetched(reader, [*hashes[:2], *page_hashes(2, "unknown")], there) == 2

    agent.close()
    lost = StorageOperation(slots, [], hash_value=page_hashes(4, "lost"))
    controller_of(first, pool)._page_backup(lost)
    assert (lost.completed_tokens, fetched(reader, hashes, there)) == (0, 0)
    first.close()
    second.close()
