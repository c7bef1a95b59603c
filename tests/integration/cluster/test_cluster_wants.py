"""A RETRIEVE fetches by a want, and a search brings every block that the want does not."""

from __future__ import annotations

import itertools
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import pytest

from dpu_agent.cluster.protocol.limits import WANTS
from host_driver import KeyStatus, Namespace, SyncDpu
from kvlane_tools.cluster.local import LocalAgent, LocalCluster
from kvlane_tools.replay.payload import verify
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    SLOTS,
    cluster_of,
    host_of,
    keys_of,
    retrieved,
    shared,
    store,
)
from tests.support.driver.driver_calls import frozen
from tests.support.offload.pipelines import AES, KeyPlace, tensors
from tests.support.waiting import wait_until

LARGE_BYTES = 1 << 20
_SEEDS = itertools.count(10_000)
IDLE_S = 0.4
SOON_IDLE = f"""
import sys
from dpu_agent.cluster.fetching import fetcher
fetcher.IDLE_S = {IDLE_S}
del sys.argv[: [each.startswith("--listen") for each in sys.argv].index(True) - 1]
from kvlane_tools.command_line.emulate import emulate
emulate()
"""
"""A prefix's program: it runs the agent with a short ``IDLE_S``."""


PLACED = {"mirror_members": 0, "directory_replicas": 1}
KINDS = {
    "udp": (),
    "pcie": ("--set=cluster.device_options={link: pcie}",),
    "tcp": ("--set=device.transports=[tcp, udp]",),
    "placed": (shared(**PLACED),),
}


@pytest.fixture(scope="module", params=KINDS)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with cluster_of(3, *KINDS[request.param]) as running:
        yield running


def lookups_of(agent: LocalAgent) -> int:
    """The searches before one want: a member that lacks a part of the directory asks homes."""
    figures = agent.figures()
    return int(figures["directory_replicas"] < figures["alive_members"])


def open_route(cluster: LocalCluster, agent: LocalAgent, holder: LocalAgent) -> None:
    """Fetch blocks until one has come by a want."""
    with host_of(holder) as source, host_of(agent) as dpu:

        def fetches_by_want() -> bool:
            store(source, key := keys_of(next(_SEEDS), 1))
            cluster.settle()
            with growth_of(agent) as grown:
                assert retrieved(dpu, key) == [True]
            return (grown["wants_total"], grown["searches_total"]) == (1, lookups_of(agent))

        wait_until(fetches_by_want)


@contextmanager
def growth_of(agent: LocalAgent) -> Iterator[dict[str, float]]:
    grown, before = {}, agent.figures()
    yield grown
    grown.update({name: value - before[name] for name, value in agent.figures().items()})


def await_rest(*hosts: SyncDpu) -> None:
    for dpu in hosts:
        wait_until(lambda dpu=dpu: (own := dpu.stats().store).pinned == own.writing == 0)


@pytest.mark.slow
def test_blocks_of_one_holder_come_by_one_want(cluster: LocalCluster) -> None:
    keys, (agent, holder, _) = keys_of(1, 60), cluster.agents
    open_route(cluster, agent, holder)
    with host_of(holder) as source, host_of(agent) as dpu:
        store(source, keys[np.arange(60) % 3 != 0])
        store(dpu, keys[::3].copy())
        cluster.settle()
        await_rest(source)  # the holder counts an earlier want's blocks when it unpins them
        with growth_of(agent) as fetched, growth_of(holder) as sent:
            assert all(retrieved(dpu, np.concatenate([keys, keys[:5]])))
            await_rest(source, dpu)
    assert (fetched["wants_total"], fetched["searches_total"]) == (1, lookups_of(agent))
    assert fetched["fetched_blocks_total"] == sent["sent_blocks_total"] == 40


@pytest.mark.slow
def test_parts_and_short_buffers_work_as_on_one_agent(cluster: LocalCluster) -> None:
    keys, (agent, holder, _) = keys_of(2, 3), cluster.agents
    open_route(cluster, agent, holder)
    with host_of(holder) as source, host_of(agent) as dpu:
        source.store(keys, [bytes(range(200))] * 3)
        cluster.settle()
        part, whole = bytearray(4), bytearray(200)
        with growth_of(agent) as grown:
            assert dpu.retrieve(keys[:1], [part], offset=100).ok.all()
            statuses = dpu.retrieve(keys[1:], [bytearray(9), whole]).statuses.tolist()
        await_rest(source, dpu)
    assert statuses == [KeyStatus.BAD_LENGTH, KeyStatus.OK]
    assert (part, whole) == (bytes(range(100, 104)), bytes(range(200)))
    assert (grown["wants_total"], grown["searches_total"]) == (2, 2 * lookups_of(agent))


@pytest.mark.slow
def test_blocks_of_several_holders_come_by_one_want_each(cluster: LocalCluster) -> None:
    keys, (agent, *holders) = keys_of(3, 6), cluster.agents
    for start, holder in enumerate(holders):
        open_route(cluster, agent, holder)
        with host_of(holder) as source:
            store(source, keys[start::3].copy())
    cluster.settle()
    with host_of(agent) as dpu, growth_of(agent) as grown:
        assert retrieved(dpu, keys[:2]) == [True, True]
        assert retrieved(dpu, keys[2:4]) == [False, True]
    assert (grown["wants_total"], grown["searches_total"]) == (3, 2 * lookups_of(agent))


@pytest.mark.slow
def test_a_lookup_asks_no_holder_and_only_homes(cluster: LocalCluster) -> None:
    keys, (agent, holder, _) = keys_of(14, 40), cluster.agents
    with host_of(holder) as source, host_of(agent) as dpu:
        store(source, keys[np.arange(40) % 3 != 0][:20])
        store(dpu, keys[:30:3].copy())
        cluster.settle()
        with growth_of(agent) as grown:
            assert (dpu.match(keys), dpu.exist(keys).tolist()) == (30, [True] * 30 + [False] * 10)
        assert grown["hops_total"] == grown["searches_total"] == 2 * lookups_of(agent)
        assert (grown["hits_total"], grown["misses_total"]) == (40, 20)
        for key in np.split(keys[:30], 10):
            assert set(source.delete(key).tolist()) == {KeyStatus.OK}
            assert not dpu.exist(key).any()


@pytest.mark.slow
def test_a_retrieve_beyond_the_memory_comes_in_rounds_of_wants(cluster: LocalCluster) -> None:
    keys, (agent, *holders) = keys_of(15, SLOTS + 100), cluster.agents
    for holder in holders:
        open_route(cluster, agent, holder)
    for holder, part in zip(holders, np.split(keys, 2), strict=True):
        with host_of(holder) as source:
            store(source, part)
    cluster.settle()
    with host_of(agent) as dpu, growth_of(agent) as grown:
        into = dpu.alloc(len(keys) * BLOCK_BYTES).reshape(len(keys), -1)
        assert dpu.retrieve(keys, into).ok.all()
    assert (verify(into, keys), grown["searches_total"]) == (0, lookups_of(agent))


@pytest.mark.slow
def test_a_gap_in_a_holders_chain_costs_only_its_block(cluster: LocalCluster) -> None:
    keys, (agent, holder, _) = keys_of(9, 16), cluster.agents
    open_route(cluster, agent, holder)
    with host_of(holder) as source, host_of(agent) as dpu:
        store(source, np.delete(keys, 5, axis=0))
        cluster.settle()
        assert retrieved(dpu, keys) == [position != 5 for position in range(16)]
        await_rest(source, dpu)


@pytest.mark.slow
def test_more_callers_than_wants_or_slots_get_all_blocks(cluster: LocalCluster) -> None:
    keys, (agent, holder, _) = keys_of(4, SLOTS), cluster.agents
    open_route(cluster, agent, holder)
    picks = np.random.default_rng(4).integers(SLOTS, size=(20 * WANTS, 12))
    with host_of(holder) as source, host_of(agent) as dpu, growth_of(agent) as grown:
        store(source, keys)
        cluster.settle()

        def crowd_out_and_retrieve(turn: int) -> bool:
            dpu.store(keys_of(1000 + turn, 8), np.zeros((8, BLOCK_BYTES), np.uint8))
            return all(retrieved(dpu, keys[picks[turn]]))

        with ThreadPoolExecutor(WANTS + 4) as threads:
            assert all(threads.map(crowd_out_and_retrieve, range(len(picks))))
        await_rest(source, dpu)
    assert grown["wants_total"] > WANTS


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_large_blocks_are_sent_on_while_others_still_come(link: str) -> None:
    sizes = (f"--block-bytes={LARGE_BYTES}", "--capacity=40MiB")
    keys = keys_of(5, 24)
    blocks = np.random.default_rng(5).integers(256, size=(24, LARGE_BYTES - 7), dtype=np.uint8)
    with cluster_of(2, *sizes, f"--set=cluster.device_options={{link: {link}}}") as cluster:
        agent, holder = cluster.agents
        open_route(cluster, agent, holder)
        with host_of(holder) as source, host_of(agent) as dpu:
            source.store(keys, blocks)
            cluster.settle()
            into = dpu.alloc(blocks.nbytes).reshape(blocks.shape)
            with growth_of(agent) as grown:
                assert dpu.retrieve(keys, into).ok.all()
            assert np.array_equal(into, blocks)
            await_rest(source, dpu)
    assert (grown["searches_total"], grown["fetched_blocks_total"]) == (0, 24)


@pytest.mark.slow
def test_blocks_that_wants_and_searches_both_ask_for_are_counted_once() -> None:
    keys, callers = keys_of(10, 24), WANTS + 4
    with cluster_of(2, f"--block-bytes={LARGE_BYTES}", "--capacity=40MiB") as cluster:
        agent, holder = cluster.agents
        open_route(cluster, agent, holder)
        with host_of(holder) as source, host_of(agent) as dpu:
            source.store(keys, np.ones((24, LARGE_BYTES), np.uint8))
            cluster.settle()
            buffers = [dpu.alloc(24 * 8).reshape(24, 8) for _ in range(callers)]
            with growth_of(agent) as grown:
                with ThreadPoolExecutor(callers) as threads:
                    list(threads.map(lambda into: dpu.retrieve(keys, into, offset=0), buffers))
                await_rest(source, dpu)
            assert np.all(buffers)
    assert grown["fetched_blocks_total"] == 24


@pytest.mark.slow
def test_a_session_that_wants_use_is_not_the_one_that_makes_room() -> None:
    with cluster_of(4, "--set=cluster.max_peer_sessions=2") as cluster:
        agent, used, unused, new = cluster.agents
        for holder in (used, unused, used, new):
            open_route(cluster, agent, holder)
        with host_of(used) as source, host_of(agent) as dpu:
            store(source, keys := keys_of(11, 1))
            cluster.settle()
            with growth_of(agent) as grown:
                assert retrieved(dpu, keys) == [True]
    assert (grown["wants_total"], grown["searches_total"]) == (1, 0)


@pytest.mark.slow
def test_wants_keep_a_session_open_at_both_ends_and_idleness_ends_it() -> None:
    with cluster_of(0) as cluster:
        agent, holder = (cluster.add(prefix=(sys.executable, "-c", SOON_IDLE)) for _ in range(2))
        with host_of(holder) as source, host_of(agent) as dpu:

            def searches(count: int, pause_s: float) -> float:
                """Open the session, then count the searches of some RETRIEVEs with pauses."""
                store(source, keys := keys_of(next(_SEEDS), count))
                open_route(cluster, agent, holder)
                with growth_of(agent) as grown:
                    for key in np.split(keys, count):
                        time.sleep(pause_s)
                        assert retrieved(dpu, key) == [True]
                return grown["searches_total"]

            # A busy machine may spoil an attempt, but cannot make one succeed.
            wait_until(lambda: searches(32, IDLE_S / 8) == 0)
            wait_until(lambda: searches(1, 3 * IDLE_S) == 1)


@pytest.mark.slow
def test_a_session_that_ends_gives_its_wants_back() -> None:
    keys = keys_of(12, 2 * WANTS)
    with cluster_of(2, "--set=cluster.network=wan", *KINDS["pcie"]) as cluster:
        agent, holder = cluster.agents
        open_route(cluster, agent, holder)
        with host_of(holder) as source, host_of(agent) as leaving, host_of(agent) as dpu:
            store(source, keys)
            cluster.settle()
            before = agent.figures()["wants_total"]
            with frozen(holder.process.pid):
                for key in np.split(keys[:WANTS], WANTS):
                    leaving.begin_retrieve(key, np.zeros((1, BLOCK_BYTES), np.uint8))
                wait_until(lambda: agent.figures()["wants_total"] == before + WANTS)
                leaving.abandon()
                wait_until(lambda: dpu.stats().sessions == 1)
            wait_until(lambda: agent.figures()["held_blocks"] > WANTS)
            open_route(cluster, agent, holder)
            assert all(retrieved(dpu, keys))
            await_rest(source, dpu)


@pytest.mark.slow
def test_frames_of_a_tenant_with_quotas_come_by_wants_into_three_tiers(tmp_path: Path) -> None:
    quotas = "--set=tenants.a={stored_bytes: 1GiB, gb_per_s: 1, in_flight: 1}"
    (folder := tmp_path / "files").mkdir()
    files = (f"--nvme={folder}", "--nvme-capacity=64MiB", "--nvme-segment=8MiB")
    tiers = (f"--set=hbm.capacity_bytes={16 * BLOCK_BYTES}", *files)
    keys, blocks = keys_of(13, 96), tensors(96, BLOCK_BYTES // 2)
    tenant = {"namespace": Namespace(name="a")}
    options = (quotas, *KeyPlace(tmp_path).agent_options, f"--set=offload.pipeline={AES}")
    with cluster_of(1, *options) as cluster:
        holder, agent = cluster.agents[0], cluster.add(*tiers)
        cluster.settle()  # a late welcome would hand the blocks over, and no want would be needed
        with host_of(holder, **tenant) as source, host_of(agent, **tenant) as dpu:
            assert source.store(keys, blocks).ok.all()
            cluster.settle()
            into = np.zeros_like(blocks)
            for end in range(4, 97, 4):  # each call has blocks that are here, and others
                rows = slice(max(end - 6, 0), end)
                into[rows] = 0
                assert dpu.retrieve(keys[rows], into[rows]).ok.all()
            assert np.array_equal(into, blocks)
            await_rest(source)
            assert agent.figures()["wants_total"] > 0


@pytest.mark.slow
def test_a_want_brings_the_blocks_of_a_holders_files(tmp_path: Path) -> None:
    files = (f"--nvme={tmp_path}", "--nvme-capacity=64MiB", "--nvme-segment=8MiB")
    keys = keys_of(6, 2 * SLOTS)
    with cluster_of(1) as cluster:
        agent, holder = cluster.agents[0], cluster.add(*files)
        open_route(cluster, agent, holder)
        with host_of(holder) as source, host_of(agent) as dpu:
            for part in np.split(keys, 16):
                store(source, part, persistent=True)
            cluster.settle()
            with growth_of(agent) as grown:
                assert all(retrieved(dpu, keys[[0, 1, -1]]))
            await_rest(source, dpu)
    assert (grown["wants_total"], grown["searches_total"]) == (1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["freeze", "kill"])
def test_another_holder_stands_in_for_one_that_fails(fault: str) -> None:
    keys = keys_of(7, 5)
    with cluster_of(2, shared(answer_timeout_ms=3000), "--set=cluster.zone=near") as cluster:
        agent, near = cluster.agents
        far = cluster.add("--set=cluster.zone=far")
        open_route(cluster, agent, near)
        with host_of(near) as one, host_of(far) as two:
            store(one, keys[1:])
            store(two, keys[1:4])
        with host_of(agent) as dpu:
            store(dpu, keys[:1])
            cluster.settle()
            with frozen(near.process.pid), growth_of(agent) as grown:
                with ThreadPoolExecutor(1) as thread:
                    before = agent.figures()["wants_total"]
                    came = thread.submit(retrieved, dpu, keys)
                    wait_until(lambda: agent.figures()["wants_total"] > before)
                    if fault == "kill":
                        near.process.kill()
                assert came.result() == [True, True, True, True, False]
            await_rest(dpu)
    assert grown["wants_total"] == 1


@pytest.mark.slow
def test_a_member_that_stops_reading_keeps_no_pin_at_the_holder() -> None:
    keys, between = keys_of(8, 4), "--set=cluster.device_options={link: pcie}"
    options = (shared(call_timeout_ms=4000), "--set=cluster.network=wan", between)
    with cluster_of(2, *options) as cluster:
        agent, holder = cluster.agents
        open_route(cluster, agent, holder)
        with host_of(holder) as source, host_of(agent) as dpu:
            store(source, keys)
            cluster.settle()
            with ExitStack() as thaw:
                with frozen(holder.process.pid):
                    before = agent.figures()["wants_total"]
                    dpu.begin_retrieve(keys, np.zeros((4, BLOCK_BYTES), np.uint8))
                    wait_until(lambda: agent.figures()["wants_total"] > before)
                    thaw.enter_context(frozen(agent.process.pid))
                wait_until(lambda: source.stats().store.pinned == 4)
                await_rest(source)
            wait_until(lambda: all(retrieved(dpu, keys)))
