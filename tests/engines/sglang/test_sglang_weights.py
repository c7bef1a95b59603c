"""SGLang's own weight updater changes the keys, whether or not an update names its weights."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch

from tests.engines.sglang.host_pools import host_pool  # first, for its stand-in

# isort: split
from sglang.srt import runtime_context
from sglang.srt.eplb import expert_location
from sglang.srt.runtime_context import get_context

from host_driver.integrations.sglang import checksums
from host_driver.integrations.sglang import weights as sglang_weights
from tests.engines.sglang.storages import attach, page_hashes

# These modules import SGLang's whole server. No test here reads a message or checks weights.
with pytest.MonkeyPatch.context() as _patch:
    for _name in ("managers.io_struct", "utils.weight_checker"):
        _patch.setitem(sys.modules, f"sglang.srt.{_name}", MagicMock())
    weight_updater = import_module("sglang.srt.managers.scheduler_components.weight_updater")


class Server:
    """A storage and SGLang's updater, before a model that takes any weights."""

    def __init__(self, storage):
        self._storage, worker, scheduler = storage, MagicMock(), MagicMock()
        self.weight = torch.zeros(8)
        self._runner = MagicMock()
        self._runner.model.state_dict.return_value = {"weight": self.weight}
        updater = self._runner.weight_updater
        updater.load_rejection.return_value = updater.end_weight_update.return_value = None
        updater.update_weights_from_tensor.return_value = True, ""
        updater.update_weights_from_ipc.return_value = True, ""
        updater.update_weights_from_disk.side_effect = self._reload
        worker.weight_update_runners.return_value = [("target", self._runner)]
        scheduler.record_weight_version_change = self.name
        self.updater = weight_updater.SchedulerWeightUpdaterManager(
            tp_worker=worker,
            draft_worker=None,
            memory_saver_adapter=None,
            flush_cache=lambda **_: True,
            is_fully_idle=lambda **_: True,
            scheduler=scheduler,
        )

    @property
    def key(self):
        return self._storage._keys("kv", page_hashes(1, "prompt"))[0].tobytes()

    def name(self, new_version):
        if new_version is not None:
            get_context().override("test", weight_version=new_version)

    def send_tensors(self, *versions):
        """One update, with a part for each version. Over RDMA it has no part."""
        self.updater.begin_weight_update(SimpleNamespace(selector="all"))
        for version in versions:
            self.updater.update_weights_from_tensor(
                MagicMock(selector="all", weight_version=version)
            )
        self.updater.end_weight_update(MagicMock())

    def _reload(self, model_path, *_, **__):
        get_context().override("test", model_path=model_path, load_format="auto")
        return True, ""


@pytest.fixture
def keys_after(monkeypatch):
    """Starts a server, and returns its key at the start and after each update."""
    monkeypatch.setattr("torch.distributed.barrier", MagicMock())
    for name in ("get_parallel", "control_request_barrier", "control_request_all_gather_object"):
        monkeypatch.setattr(weight_updater, name, MagicMock(), raising=False)

    def run(*updates):
        sglang_weights._updates.cache_clear()
        sglang_weights.server_id.cache_clear()
        with (
            get_context().override_server_args(),
            closing(attach("127.0.0.1:1", host_pool())) as storage,
        ):
            server = Server(storage)
            keys = [server.key]
            for update in updates:
                update(server)
                keys.append(server.key)
        return keys

    yield run
    sglang_weights._updates.cache_clear()


UNNAMED = {
    "tensors": lambda server: server.send_tensors(None, None),
    "rdma": lambda server: server.send_tensors(),
    "ipc": lambda server: server.updater.update_weights_from_ipc(MagicMock(weight_version=None)),
}
NAMED = {
    "each part": lambda server: server.send_tensors("2", "2"),
    "last part": lambda server: server.send_tensors(None, "2"),
    "afterwards": lambda server: (server.send_tensors(None), server.name("2")),
    "files": lambda server: server.updater.update_weights_from_disk(
        MagicMock(model_path="a/model", weight_version=None)
    ),
}


@pytest.mark.parametrize("way", UNNAMED)
def test_each_unnamed_update_has_keys_that_no_other_server_has(keys_after, way):
    first, second = (keys_after(UNNAMED[way], UNNAMED[way]) for _ in range(2))
    assert first[0] == second[0]
    assert len({*first, *second}) == 5


@pytest.mark.parametrize("way", NAMED)
def test_servers_share_named_weights_also_after_unnamed_ones(keys_after, way):
    first, second = keys_after(NAMED[way]), keys_after(UNNAMED["tensors"], NAMED[way])
    assert first[0] != first[-1] == second[-1]


def test_an_update_that_repeats_the_present_version_counts_as_unnamed(keys_after):
    first, second = (keys_after(NAMED["each part"], NAMED["each part"]) for _ in range(2))
    assert first[1] == second[1]
    assert len({first[1], first[2], second[2]}) == 3


@pytest.mark.parametrize("way", NAMED)
def test_two_runs_that_use_one_version_for_other_weights_share_nothing(keys_after, way):
    def with_weight(value):
        return lambda server: (server.weight[3].fill_(value), NAMED[way](server))

    first, other, same = (keys_after(with_weight(value))[-1] for value in (1, 2, 1))
    assert first == same != other


def test_weights_that_are_half_updated_are_not_shared(keys_after):
    def begin(server):
        server.updater.begin_weight_update(SimpleNamespace(selector="all"))
        server.updater.update_weights_from_tensor(MagicMock(selector="all", weight_version="2"))

    assert keys_after(begin)[-1] != keys_after(begin)[-1]


def name_of_two_ranks(monkeypatch, slots, values):
    """Name a server whose ranks have the experts ``slots``, each filled with its value."""
    table = torch.tensor([slots])
    places = SimpleNamespace(physical_to_logical_map_cpu=table, ep_size=2)
    store, here = torch.distributed.HashStore(), SimpleNamespace(moe_ep_rank=0)
    with get_context().override_server_args(), monkeypatch.context() as patch:
        get_context().override("test", enable_eplb=True)
        patch.setattr(expert_location, "get_global_expert_location_metadata", lambda: places)
        patch.setattr(runtime_context, "get_parallel", lambda: here)
        patch.setattr(checksums, "group_store", lambda: store)
        patch.setattr(torch.distributed, "get_rank", lambda: here.moe_ep_rank)
        patch.setattr(torch.distributed, "get_world_size", lambda: 2)
        for here.moe_ep_rank, own in enumerate(table.view(2, -1)):
            experts, runner = torch.tensor(values)[own, None].repeat(1, 4), MagicMock()
            runner.model.state_dict.return_value = {"norm": torch.ones(2), "experts": experts}
            runner.model.routed_experts_weights_of_layer = {0: [experts]}
            updater, rank = MagicMock(draft_worker=None), checksums.RankChecksums()
            updater.tp_worker.weight_update_runners.return_value = [("target", runner)]
            rank.end(updater)
        return rank.name()


def test_servers_share_equal_experts_wherever_these_sit(monkeypatch):
    plain = name_of_two_ranks(monkeypatch, [0, 1, 2, 0], [5, 6, 7])
    assert name_of_two_ranks(monkeypatch, [2, 1, 1, 0], [5, 6, 7]) == plain
    others = [name_of_two_ranks(monkeypatch, [0, 1, 2, 0], each) for each in ([5, 6, 8], [5, 7, 6])]
    assert len({None, plain, *others}) == 4


_RANK = """
import sys, torch
from unittest.mock import MagicMock
import tests.engines.sglang.host_pools
from host_driver.integrations.sglang.checksums import RankChecksums
from host_driver.integrations.sglang.weights import server_id
store, rank = f"file://{sys.argv[1]}", int(sys.argv[2])
torch.distributed.init_process_group("gloo", store, world_size=2, rank=rank)
checksums, updater, runner = RankChecksums(), MagicMock(), MagicMock()
updater.tp_worker.weight_update_runners.return_value = [("target", runner)]
names = []
for value in (0, rank):
    runner.model.state_dict.return_value = {"weight": torch.tensor([value])}
    for turn in range(2):
        if turn == rank:
            checksums.end(updater)
            assert (checksums.name() is None) == (rank == 0)
        torch.distributed.barrier()
    names.append(checksums.name())
    torch.distributed.barrier()
assert names[0] != names[1]
print("id", server_id(), names)
torch.distributed.barrier()
"""


@pytest.mark.slow
def test_the_ranks_of_a_server_agree_on_its_id_and_its_weights(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    command = [sys.executable, "-c", _RANK, str(tmp_path / "store")]
    ranks = [subprocess.Popen([*command, rank], stdout=subprocess.PIPE, text=True) for rank in "01"]
    first, second = (rank.communicate()[0].rpartition("id ")[2].strip() for rank in ranks)
    assert [rank.returncode for rank in ranks] == [0, 0]
    assert first == second
    assert sglang_weights.server_id() not in first
