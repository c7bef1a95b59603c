"""The engines' mover before real agents that are slow, full, secured or lost."""

import os
from contextlib import closing, contextmanager
from queue import SimpleQueue

import numpy as np
import pytest

from host_driver import DriverConfig, KeyStatus, Namespace
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.mover import in_place
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.mover.threads import Mover
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of
from tests.support.waiting import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

BLOCK_BYTES = 64 << 10


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(in_place, "BATCH_BYTES", 8 * BLOCK_BYTES)


class Engine:
    """Each block's first bytes are its key."""

    def __init__(self, link, mover):
        self.link = link
        self.mover = mover

    def new_blocks(self, count):
        rows = np.frombuffer(bytearray(os.urandom(count * BLOCK_BYTES)), np.uint8)
        self.link.register(rows)
        return rows.reshape(count, -1)

    def begin_save(self, rows):
        ended = SimpleQueue()
        self.mover.submit(InPlaceJob(rows[:, :32], rows, ended.put, is_load=False))
        return ended

    def saves(self, rows):
        return self.begin_save(rows).get(timeout=PATIENCE_S).ok.all()

    def loads(self, rows):
        ended = SimpleQueue()
        into = np.zeros_like(rows)
        self.mover.submit(InPlaceJob(rows[:, :32], into, ended.put, is_load=True))
        return ended.get(timeout=PATIENCE_S).ok.all() and np.array_equal(into, rows)


@contextmanager
def engine_at(target, deadline_ms=60_000, **driver):
    config = DriverConfig(staging_bytes=4 << 20, **driver)
    link = AgentLink(target, Namespace(name="ann"), config=config, deadline_ms=deadline_ms)
    with closing(link), closing(Mover([link])) as mover:
        wait_until(lambda: link.is_up)
        yield Engine(link, mover)


def with_ssd(folder, rate):
    return AgentProcess(
        "--capacity=4MiB",
        "--block-bytes=64KiB",
        f"--set=nvme.directories={folder}",
        "--set=nvme.capacity_bytes=32MiB",
        f"--set=nvme.demote_bytes_per_s={rate}",
    )


@pytest.mark.parametrize(
    ("patience_ms", "driver"),
    [
        pytest.param(1000, {}, id="short path"),
        pytest.param(1000, {"verify_checksums": True}, id="general path"),
        pytest.param(0, {}, id="as with an older agent"),
    ],
)
def test_saves_that_the_ssd_cannot_take_cost_no_load(tmp_path, patience_ms, driver):
    with with_ssd(tmp_path, "1KiB") as agent, engine_at(agent.control, 2000, **driver) as engine:
        engine.link.patience_ms = patience_ms
        hot = engine.new_blocks(1)
        assert engine.saves(hot)
        ended = engine.begin_save(engine.new_blocks(256))
        came = []
        wait_until(lambda: came.append(engine.loads(hot)) or not ended.empty())
        assert all(came)
        assert set(ended.get().statuses) == {KeyStatus.OK, KeyStatus.NO_SPACE, KeyStatus.ABORTED}
        assert (engine.link.figures.connects, engine.link.figures.failed) == (1, 0)


def test_a_save_that_outlasts_the_deadline_and_fills_the_ssd_is_whole(tmp_path):
    with with_ssd(tmp_path, "12MiB") as agent, engine_at(agent.control, 2000) as engine:
        rows = engine.new_blocks(768)
        assert engine.saves(rows)
        assert engine.link.call(lambda dpu: dpu.stats().device_counters["nvme_evicted"], 0)
        assert engine.loads(rows[-16:])


@pytest.mark.parametrize("pipeline", ["", "zstd"])
def test_a_tenants_blocks_pass_tls_and_a_pipeline(tmp_path, pipeline):
    with (
        SecuredAgent(
            tmp_path, "--set=store.block_bytes=128KiB", "--set=store.capacity_bytes=8MiB"
        ) as agent,
        engine_at(agent.control, tls_directory=agent.folder / "ann", pipeline=pipeline) as engine,
    ):
        rows = engine.new_blocks(30)
        assert engine.saves(rows)
        assert engine.loads(rows)


def test_jobs_end_when_the_agent_is_killed_and_succeed_after_its_restart(address):
    with AgentProcess(f"--listen={address}") as agent, engine_at(address) as engine:
        ended = engine.begin_save(rows := engine.new_blocks(64))
        agent.process.kill()
        ended.get(timeout=PATIENCE_S)
        agent.process.wait()
        assert not engine.loads(rows)
        with AgentProcess(f"--listen={address}"):
            wait_until(lambda: engine.link.is_up)
            assert engine.saves(rows)
            assert engine.loads(rows)


def test_blocks_come_from_another_member():
    with (
        cluster_of(2, "--block-bytes=64KiB", "--capacity=8MiB") as cluster,
        engine_at(cluster.agents[0].control) as first,
        engine_at(cluster.agents[1].control) as second,
    ):
        rows = first.new_blocks(30)
        assert first.saves(rows)
        wait_until(lambda: second.loads(rows))
