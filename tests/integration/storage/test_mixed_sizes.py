"""Blocks of many sizes in real agents with default settings: tiers, restarts, tenants, members."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace
from host_driver.cluster import ClusterClient
from kvlane.errors import KvlaneError, OverQuotaError
from kvlane_tools.command_line.status import fetch_report, overview
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import host_of, keys_of, shared
from tests.support.forks import QuickCluster

KIB, MIB = 1 << 10, 1 << 20
CHECKED = DriverConfig(verify_checksums=True)


def blocks_of(seed, count, longest):
    """Mostly short blocks, and some up to the longest."""
    rng = np.random.default_rng(seed)
    lengths = [
        rng.integers(1, (longest if n % 5 == 0 else longest // 16) + 1) for n in range(count)
    ]
    return keys_of(seed, count), [rng.bytes(length) for length in (1, longest, *lengths[2:])]


def assert_whole(dpu, keys, blocks):
    into = [bytearray(len(block)) for block in blocks]
    result = dpu.retrieve(keys, into)
    assert result.ok.all(), result
    assert [n for n, block in enumerate(blocks) if into[n] != block] == []


def test_a_longer_block_is_refused_with_its_size_and_the_limit():
    with AgentProcess("--capacity=16MiB") as agent, host_driver.connect_sync(agent.control) as dpu:
        for memory in (np.ones(3 * MIB, np.uint8), dpu.alloc(3 * MIB)):
            result = dpu.store(keys_of(id(memory), 2), [memory[: 2 * MIB], memory[: 2 * MIB + 1]])
            assert result.statuses.tolist() == [KeyStatus.OK, KeyStatus.BAD_LENGTH]
            assert "a block has 2097153 bytes, the limit is 2097152" in str(result)
        told = dict(overview(fetch_report(agent.control, "")))
        assert told["room"] == "4.0 MiB of 16.0 MiB used (25%) by 2 blocks; 0 evicted"
        assert told["agent"].endswith("block size limit 2.0 MiB")


@pytest.mark.slow
def test_a_block_that_a_pipeline_makes_too_long_is_refused_with_the_limit():
    config = DriverConfig(pipeline="sha256")
    with host_driver.connect_sync("emulated:?capacity=16MiB", config=config) as dpu:
        for length, words in ((2 * MIB, " and more after the pipeline"), (3 * MIB, "")):
            result = dpu.store(keys_of(length, 1), [bytes(length)])
            assert f"a block has {length} bytes{words}, the limit is 2097152" in str(result)


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        (),
        ("--hbm=8MiB", "--capacity=12MiB"),
        ("--set=nvme.compression=zstd", "--policy=reuse"),
        ("--set=offload.pipeline=lz4,crc32c", "--capacity=12MiB"),
    ],
    ids=["two tiers", "three tiers", "compressed", "pipeline"],
)
def test_hosts_of_mixed_sizes_lose_no_block_in_small_tiers_or_a_restart(tmp_path, more):
    options = (
        "--capacity=8MiB",
        f"--nvme={tmp_path}",
        "--nvme-capacity=512MiB",
        "--workers=2",
        *more,
    )
    loads = [blocks_of(seed, 120, MIB) for seed in range(4)]

    def read(load):
        with host_driver.connect_sync(agent.control, config=CHECKED) as dpu:
            assert_whole(dpu, *load)
            return dpu.stats()

    def store_and_read(load):
        with host_driver.connect_sync(agent.control, config=CHECKED) as dpu:
            for first in range(0, 120, 20):
                keys, blocks = (part[first : first + 20] for part in load)
                assert dpu.store(keys, blocks, persistent=first == 40).ok.all()
                assert_whole(dpu, *(part[: first + 20 : 3] for part in load))
        return read(load)

    with AgentProcess(*options) as agent, ThreadPoolExecutor(4) as hosts:
        *_, stats = hosts.map(store_and_read, loads)
        assert stats.store.moved_bytes > 0
        assert [name for name, n in stats.device_counters.items() if "_dropped" in name and n] == []
        assert agent.end()[0] == 0
    with AgentProcess(*options) as agent, ThreadPoolExecutor(4) as hosts:
        assert len(list(hosts.map(read, loads))) == 4


@pytest.mark.slow
@pytest.mark.parametrize("long", [MIB, 1600 * KIB, 3 * MIB])
def test_full_files_follow_a_change_of_size_even_to_blocks_that_fill_segments_badly(tmp_path, long):
    options = "--capacity=24MiB", f"--nvme={tmp_path}", "--nvme-capacity=24MiB"
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        for seed, (count, length) in enumerate([(1000, 64 * KIB), (80, long), (1000, 64 * KIB)]):
            keys = keys_of(seed, count)
            for some in np.array_split(keys, 20):
                assert dpu.store(some, np.full((len(some), length), seed, np.uint8)).ok.all()
            assert_whole(dpu, keys[-6:], [bytes([seed]) * length] * 6)
            counters = dpu.stats().device_counters
            assert counters["nvme_dropped"] == 0
            assert counters["nvme_evicted"] > 0


@pytest.mark.slow
@pytest.mark.parametrize("length", [MIB, 4 * MIB, 8 * MIB])
def test_files_keep_persistent_long_blocks_under_a_flood_of_others(tmp_path, length):
    options = "--capacity=64MiB", f"--nvme={tmp_path}", "--nvme-capacity=256MiB"
    keys, block = keys_of(1, 512 * MIB // length), bytes(length)
    count = len(keys) // 4
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        for number in range(len(keys)):
            assert dpu.store(keys[number : number + 1], [block], persistent=number < count).ok.all()
        assert dpu.exist(keys[:count]).all()
        assert dpu.stats().device_counters["nvme_evicted"] > 0


@pytest.mark.slow
def test_files_keep_persistent_blocks_of_mixed_sizes_under_a_flood_of_others(tmp_path):
    options = "--capacity=64MiB", f"--nvme={tmp_path}", "--nvme-capacity=256MiB"
    sizes = [1, 4097, 70_000, MIB, 3 * MIB + 1, 8 * MIB]
    keys, lengths = keys_of(1, 190), random.Random(1).choices(sizes, k=190)
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        for n, length in enumerate(lengths):
            assert dpu.store(keys[n : n + 1], [bytes(length)], persistent=n < 60).ok.all()
        assert dpu.exist(keys[:60]).all()
        assert dpu.stats().device_counters["nvme_evicted"] > 0


@pytest.mark.slow
def test_a_start_that_would_lose_long_blocks_is_refused(tmp_path):
    target = f"emulated:?nvme={tmp_path}&nvme_capacity=256MiB&capacity="
    load = keys_of(1, 1), [bytes(3 * MIB)]
    with host_driver.connect_sync(f"{target}32MiB") as dpu:
        assert dpu.store(*load, persistent=True).ok.all()
    with pytest.raises(KvlaneError, match=r"set store\.block_bytes to 3145728"):
        host_driver.connect_sync(f"{target}8MiB")
    for capacity in ("8MiB&block_bytes=3MiB", "1GiB"):
        with host_driver.connect_sync(target + capacity) as dpu:
            assert_whole(dpu, *load)


@pytest.mark.slow
def test_a_start_with_smaller_files_keeps_the_short_blocks_that_still_fit(tmp_path):
    target = f"emulated:?capacity=32MiB&nvme={tmp_path}&nvme.segment_bytes=4MiB&nvme_capacity="
    keys, blocks = keys_of(1, 30), [bytes(3 * MIB)] * 12 + [bytes(KIB)] * 18
    with host_driver.connect_sync(f"{target}256MiB") as dpu:
        for n, block in enumerate(blocks):
            assert dpu.store(keys[n : n + 1], [block], persistent=n < 12).ok.all()
    (tmp_path / "accept-loss").touch()
    with host_driver.connect_sync(f"{target}32MiB") as dpu:
        assert dpu.exist(keys).tolist().count(True) == 10 + 18


@pytest.mark.slow
@pytest.mark.parametrize(("pipeline", "room_kib"), [("", 192), ("int4", 52), ("zstd", 4)])
def test_a_frame_takes_only_its_own_room_of_a_quota(pipeline, room_kib):
    namespace = Namespace(name="team/vllm m rank 0", kv_dtype="bfloat16", head_dim=128)
    entry = f"--set=tenants.team={{share: 0.5, stored_bytes: 1MiB, pipeline: '{pipeline}'}}"
    with (
        AgentProcess("--capacity=8MiB", entry) as agent,
        host_driver.connect_sync(agent.control, namespace=namespace) as dpu,
    ):
        keys, block, count = keys_of(1, 300), bytes(192 * KIB), 0
        with pytest.raises(OverQuotaError):  # noqa: PT012
            while dpu.store(keys[count : count + 1], [block]).ok.all():
                count += 1
        (tenant,), store = dpu.stats().tenants, dpu.stats().store
        assert (
            tenant.stored_bytes
            == tenant.used_bytes[0]
            == store.used_bytes
            == count * room_kib * KIB
        )
        assert MIB - 196 * KIB <= store.used_bytes <= MIB
        assert_whole(dpu, keys[:count], [block] * count)


@pytest.mark.slow
def test_members_of_different_limits_serve_each_others_blocks():
    with closing(QuickCluster(shared())) as cluster:
        large, small = cluster.add("--capacity=128MiB"), cluster.add("--capacity=16MiB")
        load, too_long = blocks_of(1, 150, 2 * MIB), (keys_of(2, 1), [bytes(3 * MIB)])
        with host_of(large) as dpu:
            assert dpu.store(*load).ok.all()
            assert dpu.store(*too_long).ok.all()
        cluster.settle()
        with host_of(small) as dpu:
            assert sum(map(len, load[1])) > 16 * MIB
            assert_whole(dpu, *load)
            assert (
                dpu.retrieve(too_long[0], [bytearray(3 * MIB)]).statuses[0] == KeyStatus.NOT_FOUND
            )
            assert not dpu.stats().conditions.keys() & {"cluster_settings_differ"}


@pytest.mark.slow
def test_a_drain_hands_over_blocks_of_mixed_sizes_but_no_deleted_one():
    with closing(QuickCluster(shared())) as cluster:
        giver, heir = cluster.add("--capacity=128MiB"), cluster.add("--capacity=64MiB")
        keys, blocks = blocks_of(1, 150, 2 * MIB)
        with host_of(giver) as dpu:
            assert dpu.store(keys, blocks).ok.all()
        cluster.settle()
        with host_of(heir) as dpu:
            assert (dpu.delete(keys[100:]) == KeyStatus.OK).all()
        cluster.settle()
        assert ClusterClient(giver.control).hand_over() == (100, 0)
        giver.kill()
        with host_of(heir) as dpu:
            assert_whole(dpu, keys[:100], blocks[:100])
            assert not dpu.exist(keys[100:]).any()
