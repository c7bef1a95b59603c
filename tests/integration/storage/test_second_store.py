"""A STORE of a key that some tier has already: all tiers agree, and an acknowledgement holds."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

import host_driver
from host_driver import KeyStatus, Namespace, SyncDpu
from kvlane.capsule import CommandFlags, Opcode
from tests.support.agent.capsule_host import key_array
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of, keys_of
from tests.support.driver.driver_calls import payload
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.storage.cold_blocks import COLD_BLOCKS, cold_rig
from tests.support.waiting import wait_until

SLOTS, SLOT_BYTES, BLOCK_BYTES, COUNT = 64, 8192, 4096, 6
KEYS = keys_of(1, COUNT)
OLD, NEW = payload(COUNT, BLOCK_BYTES, 1), payload(COUNT, BLOCK_BYTES, 2)
HBM = f"--set=hbm.capacity_bytes={SLOTS * SLOT_BYTES}"


def agent_in(folder: Path, *options: str, files: bool = True) -> AgentProcess:
    (blocks := folder / "blocks").mkdir(exist_ok=True)
    nvme = (f"--nvme={blocks}", "--nvme-capacity=32MiB", "--nvme-segment=2MiB") * files
    sizes = (f"--capacity={SLOTS * SLOT_BYTES}", f"--block-bytes={SLOT_BYTES}", "--workers=1")
    return AgentProcess(*sizes, *nvme, *options)


def host(agent: AgentProcess, tenant: str = "plain") -> SyncDpu:
    return host_driver.connect_sync(agent.control, namespace=Namespace(name=tenant))


def read(dpu: SyncDpu) -> np.ndarray:
    into = np.zeros_like(OLD)
    assert dpu.retrieve(KEYS, into).ok.all()
    return into


def push_down(dpu: SyncDpu, seed: int, slots: int) -> None:
    """Store so many other blocks that the earlier ones leave the top tier."""
    for batch in range(slots // 4):
        assert dpu.store(keys_of(1000 * seed + batch, 4), OLD[:4]).ok.all()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "files"), [((), True), ((HBM,), True), ((HBM, "--capacity=4MiB"), False)]
)
def test_the_first_writer_wins_in_every_tier(tmp_path: Path, options: tuple, files: bool) -> None:
    with agent_in(tmp_path, *options, files=files) as agent, host(agent) as dpu:
        assert dpu.store(KEYS, OLD, persistent=files).ok.all()
        for seed, rivals in enumerate((NEW, NEW[:, :100].copy()), 1):
            push_down(dpu, seed, 3 * SLOTS)
            stored = dpu.store(KEYS, rivals, persistent=files)
            assert stored.statuses.tolist() == [KeyStatus.EXISTS] * COUNT
            assert np.array_equal(read(dpu), OLD)
        push_down(dpu, 3, 3 * SLOTS)
        assert dpu.store(KEYS, OLD, persistent=files).statuses.tolist() == [KeyStatus.OK] * COUNT


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("place", ["memory", "files"])
def test_a_block_that_is_stored_after_its_key_was_destroyed_survives_a_kill(
    tmp_path: Path, place: str
) -> None:
    keys = KeyPlace(tmp_path)
    options = (*keys.agent_options, *(f"--set=tenants.{name}={{pipeline: {AES}}}" for name in "ab"))
    with agent_in(tmp_path, *options) as agent, host(agent, "a") as dpu, host(agent, "b") as other:
        assert dpu.store(KEYS, OLD, persistent=True).ok.all()
        assert other.store(others := keys_of(2, COUNT), OLD, persistent=True).ok.all()
        if place == "files":
            push_down(dpu, 1, 2 * SLOTS)
        keys.destroy("a")
        assert dpu.store(KEYS, NEW, persistent=True).statuses.tolist() == [KeyStatus.OK] * COUNT
        assert other.store(others, NEW).statuses.tolist() == [KeyStatus.EXISTS] * COUNT
    with agent_in(tmp_path, *options) as agent, host(agent, "a") as dpu:
        assert np.array_equal(read(dpu), NEW)


@pytest.mark.slow
def test_a_store_that_cannot_check_its_keys_is_aborted(tmp_path: Path) -> None:
    keys = KeyPlace(tmp_path)
    with agent_in(tmp_path, *keys.agent_options, files=False) as agent, host(agent) as dpu:
        assert dpu.store(KEYS, OLD).ok.all()
        (keys.directory / f"{'0' * 64}.json").write_text("damaged")
        assert dpu.store(KEYS, OLD).statuses.tolist() == [KeyStatus.ABORTED] * COUNT
        assert np.array_equal(read(dpu), OLD)


@pytest.mark.parametrize("is_unreadable", [False, True])
def test_a_copy_whose_read_has_failed_is_neither_a_rival_nor_persistent(
    is_unreadable: bool,
) -> None:
    rig, sender = cold_rig(1)
    rig.server._record["unreadable"] = (marks := np.full(COLD_BLOCKS, is_unreadable)).ctypes.data
    sender.fill([0])
    sender.send(Opcode.STORE, key_array(1), sender.descriptors(0), flags=CommandFlags.PERSISTENT)
    rig.run()
    rig.resume(rig.colder.awaited[0])  # the files have written nothing
    (response,) = sender.responses()
    status = KeyStatus.NOT_PERSISTENT if marks.all() else KeyStatus.EXISTS
    assert response.results["status"].tolist() == [status]


@pytest.mark.slow
def test_a_members_frames_of_a_destroyed_key_hide_no_new_block(tmp_path: Path) -> None:
    keys = KeyPlace(tmp_path)
    options = (*keys.agent_options, f"--set=tenants.a={{pipeline: {AES}}}")
    with cluster_of(1, *options) as cluster:
        near = [cluster.add("--set=cluster.zone=near") for _ in range(2)]  # these ask each other
        writer, stale, reader = (host(each, "a") for each in (cluster.agents[0], *near))
        with writer, stale, reader:
            assert stale.store(KEYS, OLD).ok.all()
            keys.destroy("a")
            assert writer.store(KEYS, NEW).ok.all()
            cluster.settle()
            wait_until(lambda: reader.retrieve(KEYS, np.zeros_like(NEW)).ok.all())
            assert np.array_equal(read(reader), NEW)
