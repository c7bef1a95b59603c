"""After a clear, LMCache's memory serves no old object, and takes only those of current marks."""

from contextlib import ExitStack, closing

import pytest
import torch
from lmcache.v1.distributed import config, storage_manager
from lmcache.v1.distributed.api import GroupedObjectKeys, MemoryLayoutDesc, PrefetchTaskSpec
from lmcache.v1.multiprocess.engine_context import MPCacheServerContext
from lmcache.v1.multiprocess.modules.management import ManagementModule

from host_driver import AdminClient
from host_driver.control import ControlClient
from host_driver.integrations import generations
from host_driver.integrations.lmcache_terms import MARK
from tests.engines.lmcache.adapters import (
    AGENT_OPTIONS,
    LIMIT_S,
    OBJECT_BYTES,
    adapter_config,
    object_keys,
)
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

LAYOUT = MemoryLayoutDesc([torch.Size([OBJECT_BYTES // 2])], [torch.bfloat16])
OLD, BUSY, NEW = object_keys(2), object_keys(2, 10), object_keys(2, 20)


class Server:
    """The parts of LMCache's server that lie behind its protocol."""

    def __init__(self, agent):
        memory = config.L1MemoryManagerConfig(16 * OBJECT_BYTES, use_lazy=False, shm_name="")
        adapters = config.L2AdaptersConfig([adapter_config(agent.control, weights_version="1")])
        settings = config.StorageManagerConfig(
            config.L1ManagerConfig(memory), config.EvictionConfig("LRU"), adapters
        )
        self.agent, self._context = agent, MPCacheServerContext(settings)
        self.manager, self.close = self._context.storage_manager, self._context.close
        ((_, self.plugin),) = self.manager.l2_adapters()
        (self.memory,) = self.manager._l1_managers_by_id.values()
        wait_until(lambda: all(link.is_up for link in self.plugin._store._links))

    def marks(self):
        return ManagementModule(self._context).get_experimental()

    def clear(self):
        links = {link: link.generation for link in self.plugin._store._links}
        AdminClient(self.agent.control).clear()
        wait_until(lambda: all(link.generation > old and link.is_up for link, old in links.items()))

    def reserve(self, keys, marks):
        """Begin a store as LMCache's handlers do, and tell whether it got memory."""
        told = {"request_id": "1", "start": 0, "end": 0, "worker_id": 0, "world_size": 1}
        told |= {"token_ids": (), "token_bytes": b"", "model_name": "model", "cache_salt": ""}
        told |= {"request_configs": marks and {MARK: marks}, "no_worker_id_version": lambda _: 0}
        self._context.resolve_obj_keys(type("Key", (), told)(), [])
        reserved = self.manager.reserve_write(keys, LAYOUT)
        for each in reserved.values():
            each.tensor.zero_()
        return bool(reserved)

    def finish(self, keys, counter="stored"):
        count = self.plugin.report_status()[counter] + len(keys)
        self.memory.finish_write(keys, tag=storage_manager._L1_WRITE_TAG)
        wait_until(lambda: self.plugin.report_status()[counter] == count)
        wait_until(lambda: self.memory.is_key_evictable(keys[-1]))

    def write(self, keys, marks):
        if is_reserved := self.reserve(keys, marks):
            self.finish(keys)
        return is_reserved

    def hits(self, keys):
        """Look objects up, which locks them."""
        spec = PrefetchTaskSpec([GroupedObjectKeys(keys, 0, LAYOUT)])
        task = self.manager.submit_prefetch_task(spec)
        assert self.manager.wait_prefetch_status(task, LIMIT_S)
        return self.manager.query_prefetch_status(task).hit_cells[0].popcount()


@pytest.fixture
def new_server(monkeypatch):
    """Makes servers of an agent that has never been cleared."""
    monkeypatch.setattr(ManagementModule, "get_experimental", ManagementModule.get_experimental)
    with AgentProcess(*AGENT_OPTIONS) as agent, ExitStack() as undo:
        yield lambda: undo.enter_context(closing(Server(agent)))


def test_only_requests_with_the_current_mark_store(new_server):
    server = new_server()
    for _ in range(2):
        before = server.marks()
        assert server.write(OLD, before)
        server.clear()
        assert not server.write(OLD, before)
        assert server.hits(OLD) == 0
    assert server.write(OLD, server.marks())
    assert server.hits(OLD) == 2


def test_a_restarted_server_takes_no_mark_of_its_predecessor(new_server):
    before = new_server().marks()
    assert not new_server().write(OLD, before)


def test_an_engine_without_the_plugin_is_refused_aloud_after_a_clear(new_server, caplog):
    server = new_server()
    assert server.write(OLD, None)
    server.clear()
    for each in server, new_server():
        assert not each.write(OLD, None)
        assert each.plugin.report_status()["refused_without_plugin"] == 2
        assert each.hits(OLD) == 0
    assert "install kvlane beside vLLM" in caplog.text
    with closing(ControlClient(server.agent.control)) as control:
        wait_until(lambda: control.stats().device_counters["refused_without_plugin"] == 4)


@pytest.mark.parametrize("keeps_record", [True, False], ids=["lasting record", "lost record"])
def test_a_restart_of_the_agent_costs_no_object(address, monkeypatch, tmp_path, keeps_record):
    monkeypatch.setattr(ManagementModule, "get_experimental", ManagementModule.get_experimental)
    options = *AGENT_OPTIONS, f"--listen={address}", f"--set=state.directory={tmp_path}"
    with ExitStack() as undo:
        with AgentProcess(*options) as agent:
            server = undo.enter_context(closing(Server(agent)))
            before, links = server.marks(), server.plugin._store._links
            assert server.write(OLD, before)
        if not keeps_record:
            next(tmp_path.rglob("generations.json")).unlink()
        with AgentProcess(*options):
            wait_until(lambda: all(link.figures.connects > 1 and link.is_up for link in links))
            assert (server.marks(), server.hits(OLD)) == (before, 2)
            monkeypatch.setattr(generations, "MAX_DOUBT_S", 0)
            assert server.reserve(NEW, before)
            server.finish(NEW, "stored" if keeps_record else "not_stored")
            assert (server.marks() == before) == keeps_record


def test_an_object_that_is_read_during_a_clear_reaches_no_later_request(new_server):
    server = new_server()
    assert server.write(BUSY, server.marks())
    assert server.hits(BUSY) == 2
    server.clear()
    assert server.hits(BUSY) == 0
    assert all(each is not None for _, each in server.memory.unsafe_read(BUSY).values())
    assert server.write(NEW, server.marks())
    server.memory.finish_read(BUSY)
    assert (server.hits(BUSY), server.hits(NEW)) == (0, 2)
    assert server.write(BUSY, server.marks())


def test_an_object_that_is_written_during_a_clear_is_neither_stored_nor_found(new_server):
    server = new_server()
    assert server.reserve(BUSY, server.marks())
    server.clear()
    assert server.hits(BUSY) == 0
    server.finish(BUSY, "not_stored")
    assert server.hits(BUSY) == 0
