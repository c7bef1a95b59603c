"""A clear removes SGLang's pages, and a server stores none until it has flushed its own."""

from __future__ import annotations

import sys
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_driver import AdminClient
from kvlane.errors import PermissionDeniedError
from tests.engines.sglang.host_pools import PAGE, host_pool
from tests.engines.sglang.storages import attach, page_hashes
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

PATIENT = {"deadline_ms": 60_000}
OLD, NEW = page_hashes(1, "old"), page_hashes(1, "new")


class BasePrefixCache:
    """Stands in for the radix tree, which needs a GPU."""

    __module__ = "sglang.stand_in"
    resets = 0

    def reset(self):
        self.resets += 1

    def clear_storage_backend(self):
        try:
            self.storage.clear()
        except PermissionDeniedError:
            return False
        return True


class ClearHiCacheReqOutput:
    success = True


class Scheduler:
    """Stands in for one rank's scheduler."""

    __module__ = "sglang.stand_in"
    is_idle = False

    def __init__(self, target, extra=PATIENT):
        self.tree = tree = BasePrefixCache()
        self.storage = tree.storage = attach(target, pool := host_pool(), extra)
        self.slots = pool.alloc(PAGE)
        del tree

    def _poll_timeout_aborts(self):
        return []

    def process_input_requests(self, requests):
        pass

    def send_control_output(self, output, request):
        self.answer = output

    def clears(self):
        self.tree.clear_storage_backend()
        self.send_control_output(ClearHiCacheReqOutput(), None)
        return self.answer.success

    def is_fully_idle(self):
        return self.is_idle

    def flush_cache(self):
        self.tree.reset()
        return True

    def stores(self, hashes):
        return all(self.storage.batch_set_v1(hashes, self.slots))


def test_sglangs_scheduler_has_the_methods_of_the_stand_in():
    source = Path(find_spec("sglang").origin).with_name("srt") / "managers/scheduler.py"
    names = "_poll_timeout_aborts", "process_input_requests", "is_fully_idle", "flush_cache"
    names += ("send_control_output",)
    assert all(f"    def {name}(" in source.read_text() for name in names)


@pytest.fixture(autouse=True)
def messages(monkeypatch):
    """The real module needs torchvision."""
    module = SimpleNamespace(AbortReq=SimpleNamespace)
    monkeypatch.setitem(sys.modules, "sglang.srt.managers.io_struct", module)
    return module


def test_all_ranks_flush_once_the_server_is_idle_and_then_share_again(messages):
    with AgentProcess() as agent:
        first, second = ranks = [Scheduler(agent.control) for _ in range(2)]

        def one_pass():
            sent = [messages.AbortReq(rid="kvlane 1 2"), *first._poll_timeout_aborts()]
            for rank in ranks:
                rank.process_input_requests(sent)

        with closing(first.storage), closing(second.storage):
            assert first.stores(OLD)
            AdminClient(agent.control).clear()
            links = [rank.storage._link for rank in ranks]
            wait_until(lambda: all(link.generation and link.is_up for link in links))
            one_pass()
            assert not any(rank.stores(OLD) or rank.tree.resets for rank in ranks)
            first.is_idle = True
            one_pass()
            one_pass()
            assert [rank.tree.resets for rank in ranks] == [1, 1]
            assert second.stores(NEW)
            assert [first.storage.batch_exists(each) for each in (OLD, NEW)] == [0, 1]

            assert first.clears()
            assert not first.stores(NEW)
            first.flush_cache()
            assert first.stores(OLD)
            assert first.storage.batch_exists(NEW) == 0


def test_a_clear_without_the_permission_reports_failure_and_keeps_the_pages(tmp_path):
    with SecuredAgent(tmp_path) as agent:
        extra = {**PATIENT, "tenant": "ann", "driver": {"tls_directory": str(tmp_path / "ann")}}
        server = Scheduler(agent.control, extra)
        with closing(server.storage) as storage:
            assert server.stores(OLD)
            assert not server.clears()
            with pytest.raises(PermissionDeniedError, match="administer"):
                storage.clear()
            assert storage.batch_exists(OLD) == 1
