"""A busy holder's blocks pass several lanes at both ends, and every rule holds in each."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import numpy as np
import pytest

import host_driver
from dpu_agent.cluster.protocol.limits import STRIPE_BYTES, WANTS
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of
from host_driver import DriverConfig, Namespace, SyncDpu
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from kvlane.control.tls import make_certificates
from kvlane.control.v1.durability_pb2 import RunTaskRequest
from kvlane.transport.verbs.transports import TRANSPORTS
from kvlane_tools.cluster.local import LocalAgent, LocalCluster, is_settled, wait_for_figures
from kvlane_tools.ports import reserved_port
from kvlane_tools.replay.payload import fill, verify
from tests.support.cluster.clusters import add_with_rdma, cluster_of, files_in, keys_of, shared
from tests.support.driver.driver_calls import frozen
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.rdma.hardware_backend import under_run
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

LANES, BLOCKS, SLOTS = 3, 6, 32
TCP = "--set=device.transports=[tcp]"
NOBODY_DIES = "--set=cluster.network=wan"
FEW_SESSIONS = "holder.MOST_SESSIONS = 2"
NO_DEVICES = "opening.open_device = lambda *_: open('')"
_SEEDS = itertools.count(1)


def patched(statement: str) -> tuple[str, ...]:
    """Return the prefix of an agent that first runs a statement."""
    program = f"""
import sys
from dpu_agent.cluster.fetching import holder, opening
{statement}
del sys.argv[: [each.startswith("--listen") for each in sys.argv].index(True) - 1]
from kvlane_tools.command_line.emulate import emulate
emulate()
"""
    return sys.executable, "-c", program


@contextmanager
def wide_cluster(count: int, *options: str) -> Iterator[LocalCluster]:
    sizes = f"--block-bytes={STRIPE_BYTES}", f"--capacity={SLOTS * STRIPE_BYTES}"
    with cluster_of(count, *sizes, f"--workers={LANES}", *options) as cluster:
        yield cluster


def found(dpu: SyncDpu, keys: np.ndarray) -> int:
    """The number of blocks that came; all of them must be right."""
    came = dpu.retrieve(keys, blocks := np.zeros((len(keys), STRIPE_BYTES), np.uint8)).ok
    assert not came.any() or verify(blocks[came], keys[came]) == 0
    return int(came.sum())


def heads(count: int) -> np.ndarray:
    """Buffers for the first bytes of blocks. A host never cuts so small a call into several."""
    return np.zeros((count, 8), np.uint8)


def data_threads(agent: LocalAgent) -> int:
    names = Path(f"/proc/{agent.process.pid}/task").glob("*/comm")
    return sum(name.read_text() == "kvlane-data\n" for name in names)


class Way(ExitStack):
    """One host stores at a holder, and another retrieves through an agent."""

    def __init__(
        self, cluster: LocalCluster, agent: LocalAgent, holder: LocalAgent, tls="", **more
    ):
        super().__init__()
        self._cluster, self._agent, self._tls = cluster, agent, tls
        self.stored: list[np.ndarray] = []
        config = DriverConfig(verify_checksums=True, tls_directory=tls, operation_timeout_ms=60_000)
        self.source, self.dpu = (
            self.enter_context(host_driver.connect_sync(each.control, config=config, **more))
            for each in (holder, agent)
        )

    def figures(self, agent: LocalAgent | None = None) -> dict[str, float]:
        client = ClusterClient((agent or self._agent).control, 60_000, tls_directory=self._tls)
        return dict(client.view().figures)

    def sessions(self) -> float:
        figures = self.figures()
        return sum(figures[f"{name}_peer_sessions"] for name in TRANSPORTS)

    def new_keys(self, count: int = BLOCKS, **options: bool) -> np.ndarray:
        self.stored.append(keys := keys_of(next(_SEEDS), count))
        fill(blocks := np.empty((count, STRIPE_BYTES), np.uint8), keys)
        assert self.source.store(keys, blocks, **options).ok.all()
        wait_for_figures(lambda: [*map(self.figures, self._cluster.running())], is_settled)
        return keys

    def wants_of_a_call(self, count: int = BLOCKS) -> float:
        keys, before = self.new_keys(count), self.figures()["wants_total"]
        assert self.dpu.retrieve(keys, heads(count), offset=0).ok.all()
        wants = self.figures()["wants_total"] - before
        assert found(self.dpu, keys) == count
        return wants

    def widen(self, width: int = LANES) -> None:
        wait_until(lambda: self.wants_of_a_call() == width)

    def await_rest(self) -> None:
        for dpu in self.source, self.dpu:
            wait_until(lambda dpu=dpu: (own := dpu.stats().store).pinned == own.writing == 0)


@pytest.mark.parametrize("transport", ["shm", "tcp", "udp"])
def test_lanes_open_with_the_traffic_and_share_each_call(transport: str) -> None:
    with wide_cluster(2, f"--set=device.transports=[{transport}]") as cluster:
        with Way(cluster, *cluster.agents) as way:
            assert (way.wants_of_a_call(1), way.wants_of_a_call(1), way.sessions()) == (0, 1, 1)
            before = [*map(data_threads, cluster.agents)]
            way.widen()
            assert way.sessions() == LANES
            for agent, count in zip(cluster.agents, before, strict=True):
                assert data_threads(agent) >= count + LANES - 1
            way.await_rest()
            fetched, sent = map(way.figures, cluster.agents)
            assert fetched["fetched_blocks_total"] == sent["sent_blocks_total"]
        for agent in cluster.agents:
            agent.process.terminate()
            assert agent.process.wait() == 0


def test_rdma_devices_share_each_call(tmp_path: Path) -> None:
    options = f"--workers={LANES}", f"--set=store.block_bytes={STRIPE_BYTES}"
    options += (f"--set=store.capacity_bytes={SLOTS * STRIPE_BYTES}",)
    with under_run("ibverbs", tmp_path) as environment, wide_cluster(1, TCP) as cluster:
        agent, holder = (add_with_rdma(cluster, environment, *options) for _ in range(2))
        with Way(cluster, agent, holder) as way:
            way.widen()
            assert way.figures()["rdma_peer_sessions"] == LANES
            way.await_rest()


@pytest.mark.hard
def test_all_lanes_encrypt_with_tls(tmp_path: Path) -> None:
    make_certificates(tmp_path, ["127.0.0.1"], [])
    tls = tmp_path / "agent"
    with wide_cluster(0, TCP, f"--set=security.tls_directory={tls}") as cluster:
        # The holder takes no plain connection.
        agent, holder = cluster.add("--set=security.data_path=plain"), cluster.add()
        with Way(cluster, agent, holder, tls) as way:
            way.widen()
            assert way.sessions() == LANES


@pytest.mark.parametrize(("ours", "theirs"), [(3, 1), (1, 3), (3, 2), (2, 3)])
def test_two_nodes_use_the_lower_number_of_lanes(ours: int, theirs: int) -> None:
    with wide_cluster(0, TCP) as cluster:
        agent, holder = (cluster.add(f"--workers={count}") for count in (ours, theirs))
        with Way(cluster, agent, holder) as way:
            way.widen(width := min(ours, theirs))
            assert [way.wants_of_a_call() for _ in range(3)] == [width] * 3
            assert way.sessions() == width


def test_fixed_udp_ports_stay_two() -> None:
    with reserved_port(2) as port, wide_cluster(1) as cluster:
        holder = cluster.add(f"--set=cluster.device_options.listen=127.0.0.1:{port}")
        with Way(cluster, cluster.agents[0], holder) as way:
            assert [way.wants_of_a_call() for _ in range(4)] == [0, 1, 1, 1]
            assert way.figures()["udp_peer_sessions"] == 1


def test_further_sessions_take_only_free_room_and_give_it_up_first() -> None:
    with wide_cluster(3, TCP, f"--set=cluster.max_peer_sessions={LANES}") as cluster:
        agent, busy, quiet = cluster.agents
        with Way(cluster, agent, busy) as wide, Way(cluster, agent, quiet) as narrow:
            assert narrow.wants_of_a_call(1) == 0
            wide.widen(LANES - 1)
            with Way(cluster, agent, quiet, namespace=Namespace(name="other")) as new:
                assert new.wants_of_a_call(1) == 0
            assert [each.wants_of_a_call() for each in (narrow, wide) * 2] == [1] * 4
            assert wide.sessions() == LANES


def test_a_half_full_holder_refuses_further_sessions() -> None:
    with wide_cluster(1, TCP) as cluster:
        holder = cluster.add(prefix=patched(FEW_SESSIONS))
        with Way(cluster, cluster.agents[0], holder) as way:
            assert [way.wants_of_a_call() for _ in range(5)] == [0, 1, 1, 1, 1]
            assert way.figures()["unanswered_total"] == 0


def test_more_callers_than_wants_get_overlapping_chains_into_a_full_tier() -> None:
    with wide_cluster(1, TCP) as cluster:
        agent = cluster.add(f"--capacity={SLOTS // 2 * STRIPE_BYTES}")
        with Way(cluster, agent, cluster.agents[0]) as way:
            wait_until(lambda: way.wants_of_a_call() >= LANES and way.sessions() == LANES)
            keys = way.new_keys(SLOTS - 2)
            starts = np.random.default_rng(1).integers(len(keys) - 3, size=6 * WANTS)
            with ThreadPoolExecutor(WANTS + 4) as threads:
                counts = threads.map(lambda start: found(way.dpu, keys[start:][:3]), starts)
                assert set(counts) == {3}
            way.await_rest()


def test_every_sender_reads_the_files(tmp_path: Path) -> None:
    files = *files_in(tmp_path), "--nvme-capacity=512MiB", "--nvme-segment=16MiB"
    with wide_cluster(0, TCP) as cluster:
        holder = cluster.add(*files, f"--capacity={2 * BLOCKS * STRIPE_BYTES}")
        agent = cluster.add(f"--capacity={SLOTS * STRIPE_BYTES}")
        with Way(cluster, agent, holder) as way:
            way.widen()
            cold, *_ = [way.new_keys(persistent=True) for _ in range(4)]
            before = way.figures()["searches_total"]
            assert found(way.dpu, cold) == BLOCKS
            assert way.figures()["searches_total"] == before
            way.await_rest()


@contextmanager
def pause_at(holder: LocalAgent, tenant: str) -> Iterator[None]:
    with closing(ControlClient(holder.control, 60_000)) as command:
        pause = command.run_task(RunTaskRequest(task="pause for clear", tenant=tenant))
        assert any(told.progress.done_bytes for told in pause)
        yield


def test_a_pause_holds_in_every_sender_also_in_those_that_open_later() -> None:
    with wide_cluster(2, TCP) as cluster:
        agent, holder = cluster.agents
        paused, other = (Way(cluster, agent, holder, namespace=Namespace(name=n)) for n in "ab")
        with paused, other:
            assert paused.wants_of_a_call(1) == 0
            for _ in "before the lanes open", "after that":
                keys = paused.new_keys()
                with pause_at(holder, "a"):

                    def misses_in_all_lanes(keys: np.ndarray = keys) -> bool:
                        before = paused.figures()["wants_total"]
                        assert not paused.dpu.retrieve(keys, heads(BLOCKS), offset=0).ok.any()
                        return paused.figures()["wants_total"] == before + LANES

                    wait_until(misses_in_all_lanes)
                    other.widen()
                wait_until(lambda keys=keys: found(paused.dpu, keys) == BLOCKS)


def test_a_tenants_frames_pass_all_lanes(tmp_path: Path) -> None:
    options = *KeyPlace(tmp_path).agent_options, f"--set=offload.pipeline={AES}"
    with (
        wide_cluster(2, TCP, *options, f"--block-bytes={2 * STRIPE_BYTES}") as cluster,
        Way(cluster, *cluster.agents, namespace=Namespace(name="a")) as way,
    ):
        wait_until(lambda: found(way.dpu, way.new_keys()) and way.sessions() == LANES)
        assert found(way.dpu, way.new_keys()) == BLOCKS
        way.await_rest()


def test_the_first_lane_stands_in_for_one_that_cannot_open() -> None:
    with wide_cluster(0, TCP) as cluster:
        nodes = [cluster.add(prefix=patched(NO_DEVICES)) for _ in range(2)]
        with Way(cluster, *nodes) as way:
            way.widen()
        for node in nodes:
            assert "takes the first lane, because no other opens" in node.log.read_text()


@pytest.mark.parametrize("end", ["pause", "deletion"])
def test_a_pause_and_a_deletion_await_a_further_sender(end: str) -> None:
    with wide_cluster(2, TCP, shared(call_timeout_ms=4000), NOBODY_DIES) as cluster:
        agent, holder = cluster.agents
        with Way(cluster, agent, holder) as way, ThreadPoolExecutor(1) as thread:
            way.widen()
            while fingerprints_of(key := way.new_keys(1))[0] % LANES == 0:
                pass  # such a key would take the first session
            with ExitStack() as undo:
                with frozen(holder.process.pid):
                    before = way.figures()["wants_total"]
                    thread.submit(found, way.dpu, key)
                    wait_until(lambda: way.figures()["wants_total"] > before)
                    undo.enter_context(frozen(agent.process.pid))
                wait_until(lambda: way.source.stats().store.pinned == 1)
                if end == "pause":
                    undo.enter_context(pause_at(holder, "other"))
                    assert way.source.stats().store.pinned == 0
                else:
                    way.source.delete(key)
                    wait_until(lambda: way.source.stats().store.pinned == 0)
            if end == "deletion":
                assert found(way.dpu, key) == 0


@pytest.mark.parametrize("fault", ["freeze", "kill"])
def test_a_failing_holder_loses_all_its_sessions(fault: str) -> None:
    with wide_cluster(2, TCP, shared(call_timeout_ms=4000), NOBODY_DIES) as cluster:
        agent, holder = cluster.agents
        with Way(cluster, agent, holder) as way:
            way.widen()
            keys = way.new_keys()
            with frozen(holder.process.pid):
                if fault == "kill":
                    holder.process.kill()
                assert found(way.dpu, keys) == 0
                wait_until(lambda: way.sessions() == way.dpu.stats().store.writing == 0)
            if fault == "freeze":
                wait_until(lambda: found(way.dpu, keys) == BLOCKS)
                way.widen()


def test_a_draining_holder_hands_its_blocks_over_several_sessions() -> None:
    with wide_cluster(2, TCP, "--set=cluster.handover_ms=60000") as cluster:
        agent, holder = cluster.agents
        with Way(cluster, agent, holder) as way:
            way.widen()
            way.source.delete(np.concatenate(way.stored))  # a handover evicts nothing
            keys = way.new_keys(SLOTS - 2)
            way.source.close()
            holder.process.terminate()
            assert holder.process.wait() == 0
            assert found(way.dpu, keys) == len(keys)
