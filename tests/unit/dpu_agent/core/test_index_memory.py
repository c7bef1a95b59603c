"""The stated memory of the index, and the defaults of a large tier."""

import tracemalloc

import pytest

from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.config import AgentConfig
from dpu_agent.core.agent_memory import memory_causes
from dpu_agent.core.block_memory import SLOT_BYTES
from dpu_agent.core.index_memory import full_index_bytes
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.segments.start.opening import check_descriptors
from dpu_agent.tiers.ssd.nvme import index_shape_of, log_config_of
from kvlane.base.settings.config import load_mapping

DPU_BYTES = 30 << 30


def large(store=None, tenants=None, cluster=None, **nvme):
    files = {"directories": [f"/nowhere/{n}" for n in range(8)], "capacity_bytes": "16TB", **nvme}
    sections = {"nvme": files, "store": store or {}, "tenants": tenants or {}}
    return load_mapping(AgentConfig, sections | {"cluster": cluster or {}}, "the test")


@pytest.mark.parametrize("name", POLICIES)
def test_a_policy_allocates_what_its_row_says(name):
    def allocated_bytes(slots):
        tracemalloc.start()
        _policy = make_policy(name, slots)
        nbytes = tracemalloc.get_traced_memory()[0]
        tracemalloc.stop()
        return nbytes

    make_policy(name, 64)
    each = (allocated_bytes(2 << 16) - allocated_bytes(1 << 16)) / (1 << 16)
    assert each == pytest.approx(SLOT_BYTES[name], rel=0.05, abs=1)


@pytest.mark.parametrize("parity", [0, 2])
def test_128_tb_fit_the_descriptors_and_the_memory_of_a_dpu_by_default(parity):
    shape = top_shape(config := large(parity=parity))
    check_descriptors(log_config_of(config.nvme, shape.block_bytes, shape.nominal_bytes), 16_384)
    assert memory_causes(config, 8, DPU_BYTES) == {}


def test_a_long_limit_for_blocks_does_not_raise_the_least_room():
    config = large({"block_bytes": "32MiB"})
    shape = index_shape_of(config.nvme, top_shape(config), is_compressed=False)
    assert shape.room_of(2 << 20) == 2 << 20


def test_a_member_counts_an_entry_for_each_replica_and_fits_a_dpu_with_blocks_of_2_mib():
    def member(replicas):
        shared = {"directory_replicas": replicas}
        cluster = {"listen": "127.0.0.1:0", "key_file": "keys", "shared": shared}
        return large(cluster=cluster, mean_block_bytes="2MiB")

    alone = large(mean_block_bytes="2MiB")
    slots = index_shape_of(alone.nvme, top_shape(alone), is_compressed=False).slots
    assert full_index_bytes(member(2)) - full_index_bytes(alone) == 72 * slots
    assert full_index_bytes(member(3)) - full_index_bytes(member(2)) == 16 * slots
    assert memory_causes(member(2), 8, DPU_BYTES) == {}


def test_policies_shares_and_compression_count_and_longer_blocks_help():
    usual_bytes = full_index_bytes(large())
    assert full_index_bytes(large(mean_block_bytes="2MiB")) == pytest.approx(usual_bytes / 2, 0.01)
    assert full_index_bytes(large(tenants={"a": {"share": 0.5}})) > usual_bytes
    for config in large(policy="reuse"), large(compression="zstd"):
        assert list(memory_causes(config, 8, DPU_BYTES)) == ["index_too_large"]
    assert full_index_bytes(AgentConfig()) == 0
