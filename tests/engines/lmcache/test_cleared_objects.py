"""After a clear, LMCache's memory is emptied, and only prompts from after it are stored."""

from contextlib import closing

import torch
from lmcache.v1.distributed import config
from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, PrefetchTaskSpec
from lmcache.v1.distributed.storage_manager import StorageManager

from host_driver import AdminClient
from tests.engines.lmcache.adapters import LIMIT_S, OBJECT_BYTES, adapter_config, object_keys
from tests.support.waiting import wait_until


def clear(agent, plugin):
    links = {link: link.generation for link in plugin._store._links}
    AdminClient(agent.control).clear()
    wait_until(lambda: all(link.generation > old and link.is_up for link, old in links.items()))


def test_only_prompts_with_a_new_first_chunk_are_stored_after_a_clear(agent, new_adapter):
    adapter = new_adapter()
    old, running, new = object_keys(2), object_keys(2, 10), object_keys(2, 20)
    longer = old + object_keys(1, 30)

    def stores(server, keys):
        return server.store(keys, server.objects(len(keys))).is_successful()

    assert adapter.look_up(old) == adapter.look_up(running) == []
    assert stores(adapter, old)
    clear(agent, adapter.plugin)
    assert adapter.look_up(longer) == adapter.look_up(new) == []
    assert not any(stores(adapter, keys) for keys in (old, running, longer[2:]))
    assert stores(adapter, new)
    restarted = new_adapter()
    assert restarted.look_up(longer + running + new) == [5, 6]
    assert stores(restarted, old)
    assert adapter.look_up(old) == [0, 1]


def test_lmcaches_memory_serves_no_object_from_before_a_clear(agent):
    layout = MemoryLayoutDesc([torch.Size([OBJECT_BYTES // 2])], [torch.bfloat16])
    memory = config.L1MemoryManagerConfig(16 * OBJECT_BYTES, use_lazy=False, shm_name="")
    adapters = config.L2AdaptersConfig([adapter_config(agent.control, weights_version="memory")])
    settings = config.StorageManagerConfig(
        config.L1ManagerConfig(memory), config.EvictionConfig("LRU"), adapters
    )
    old, read, new = object_keys(2), object_keys(2, 10), object_keys(2, 20)
    with closing(StorageManager(settings)) as manager:
        ((_, plugin),) = manager.l2_adapters()
        (l1,) = manager._l1_managers_by_id.values()

        def write(keys):
            stored = plugin.report_status()["stored"]
            for _, each in l1.reserve_write(keys, [False] * len(keys), layout).values():
                each.tensor.zero_()
            l1.finish_write(keys)
            wait_until(lambda: plugin.report_status()["stored"] == stored + len(keys))
            wait_until(lambda: l1.is_key_evictable(keys[-1]))

        def hits(keys):
            task = manager.submit_prefetch_task(
                PrefetchTaskSpec([GroupedObjectKeys(keys, 0, layout)])
            )
            assert manager.wait_prefetch_status(task, LIMIT_S)
            return manager.query_prefetch_status(task).hit_cells[0].popcount()

        write(old)
        write(read)
        assert hits(read) == 2
        clear(agent, plugin)
        assert hits(old) == hits(new) == 0
        write(new)
        assert all(each is not None for _, each in l1.unsafe_read(read).values())
        l1.finish_read(read)
        assert (hits(read), hits(new)) == (0, 2)
