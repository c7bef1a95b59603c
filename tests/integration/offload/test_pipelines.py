"""Blocks pass the pipelines of real agents, on every tier and between cluster members."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dpu_agent.cluster.protocol.membership.key_ring import key_line
from host_driver import DriverConfig, KeyStatus, Namespace, SyncDpu, connect_sync
from kvlane.control import convert
from kvlane.errors import ConfigError, VersionMismatchError
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of, keys_of
from tests.support.driver.driver_calls import payload
from tests.support.offload.pipelines import AES, KeyPlace, tensors
from tests.support.waiting import wait_until

SLOT_BYTES, BLOCK_BYTES = 16384, 12288
SLOTS, BATCH = 32, 2
ENCRYPTING = f"--set=offload.pipeline={AES}"
OK, NOT_FOUND = {KeyStatus.OK}, {KeyStatus.NOT_FOUND}


def host(agent: Any, tenant: str, pipeline: str = "", **fields: Any) -> SyncDpu:
    config = DriverConfig(verify_checksums=True, pipeline=pipeline, device_options={"link": "udp"})
    return connect_sync(agent.control, namespace=Namespace(name=tenant, **fields), config=config)


def three_tiers(folder: Path, *options: str) -> AgentProcess:
    folder.mkdir(exist_ok=True)
    return AgentProcess(
        f"--set=hbm.capacity_bytes={SLOTS * SLOT_BYTES}",
        f"--capacity={SLOTS * SLOT_BYTES}",
        f"--block-bytes={SLOT_BYTES}",
        f"--nvme={folder}",
        "--nvme-capacity=32MiB",
        "--nvme-segment=2MiB",
        *options,
    )


def batches(dpu: SyncDpu, count: int) -> Iterator[slice]:
    """A few rows at a time, each when neither memory is full."""

    def has_room() -> bool:
        stats = dpu.stats()
        fullest = max(stats.store.blocks, stats.device_counters.get("memory_blocks", 0))
        return fullest < SLOTS

    for first in range(0, count, BATCH):
        wait_until(has_room)
        yield slice(first, first + BATCH)


def sample(seed: int, count: int = BATCH) -> tuple[np.ndarray, np.ndarray]:
    return keys_of(seed, count), payload(count, BLOCK_BYTES, seed)


def store(dpu: SyncDpu, keys: np.ndarray, blocks: np.ndarray, **options: bool) -> None:
    for rows in batches(dpu, len(keys)):
        assert set(dpu.store(keys[rows], blocks[rows], **options).statuses.tolist()) == OK


def statuses(dpu: SyncDpu, keys: np.ndarray, blocks: np.ndarray, **options: int) -> set[int]:
    """Retrieve. A block that comes must be right, and any other must leave its buffer empty."""
    seen = set()
    for rows in batches(dpu, len(keys)):
        result = dpu.retrieve(keys[rows], into := np.zeros_like(blocks[rows]), **options)
        assert np.array_equal(into, blocks[rows] * result.ok[:, None])
        seen.update(result.statuses.tolist())
    return seen


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> KeyPlace:
    return KeyPlace(tmp_path_factory.mktemp("keys"))


@pytest.fixture(scope="module")
def agent(place: KeyPlace) -> Iterator[AgentProcess]:
    options = (*place.agent_options, ENCRYPTING, "--set=tenants.lossy={pipeline: int8}")
    with three_tiers(place.master.with_name("nvme"), *options) as running:
        yield running
        assert "Traceback" not in running.end()[2]


@pytest.mark.hard
@pytest.mark.slow
def test_rotation_keeps_and_destroy_ends_every_tier(agent: AgentProcess, place: KeyPlace) -> None:
    many, late, kept = sample(1, 3 * SLOTS), sample(2), sample(3)
    with host(agent, "leaves") as dpu, host(agent, "stays") as other:
        store(other, *kept)
        store(dpu, *many)
        place.run("rotate", "leaves")
        place.run("rotate-master")
        store(dpu, *late)
        assert statuses(dpu, *many) == statuses(dpu, *late) == OK
        place.destroy("leaves")
        assert statuses(dpu, *late) == statuses(dpu, *many) == NOT_FOUND
        assert not dpu.exist(many[0]).any()
        store(dpu, *many)
        assert statuses(dpu, *many) == statuses(other, *kept) == OK


def test_a_driver_of_an_earlier_release_is_refused(
    agent: AgentProcess, monkeypatch: pytest.MonkeyPatch
) -> None:
    older = convert.version_message((1, 4, 0))
    monkeypatch.setattr(convert, "version_message", lambda: older)
    with pytest.raises(VersionMismatchError, match=r"Upgrade it to kvlane 0\.3\.0"):
        host(agent, "older")


def test_another_tenant_neither_reads_nor_deletes_a_block(agent: AgentProcess) -> None:
    with host(agent, "owner") as dpu, host(agent, "neighbour") as other:
        store(dpu, *sample(4))
        assert statuses(other, *sample(4)) == {KeyStatus.UNSUPPORTED}
        assert statuses(dpu, *sample(4)) == OK


def test_blocks_larger_than_a_slot_come_whole_and_in_parts(agent: AgentProcess) -> None:
    keys, blocks = keys_of(5, 2), tensors(2, nbytes := 3 * SLOT_BYTES)
    with host(agent, "large", "crc32c,aes-128-gcm,zstd") as dpu:
        assert dpu.pipeline == f"zstd,{AES},crc32c"
        assert set(dpu.store(keys, payload(2, nbytes)).statuses) == {KeyStatus.BAD_LENGTH}
        store(dpu, keys, blocks)
        assert statuses(dpu, keys, blocks) == OK
        for start, end in ((0, 7), (4097, 30_000), (nbytes - 1, nbytes)):
            assert statuses(dpu, keys, blocks[:, start:end], offset=start) == OK
        for offset in (None, nbytes - 1):
            result = dpu.retrieve(keys, np.zeros((2, 2), np.uint8), offset=offset)
            assert (set(result.statuses), set(result.lengths)) == ({KeyStatus.BAD_LENGTH}, {nbytes})


def test_a_named_tenant_is_quantised(agent: AgentProcess) -> None:
    keys, blocks = keys_of(6, 2), tensors(2, nbytes := 2 * BLOCK_BYTES)
    with pytest.raises(ConfigError, match="cannot be quantised"):
        host(agent, "lossy", kv_dtype="float32")
    with host(agent, "lossy", kv_dtype="float16", head_dim=64, block_bytes=nbytes) as dpu:
        store(dpu, keys, blocks)
        assert dpu.retrieve(keys, into := np.zeros_like(blocks)).ok.all()
    assert 0 < np.abs(into.view(np.float16) - blocks.view(np.float16)).max() < 0.005


def test_a_session_learns_the_slot_size_that_encryption_needs(agent: AgentProcess) -> None:
    with pytest.raises(ConfigError, match=f"store.block_bytes {SLOT_BYTES + 4096}"):
        host(agent, "tight", block_bytes=SLOT_BYTES)


@pytest.mark.hard
@pytest.mark.slow
def test_files_survive_kills_while_encryption_goes_on_and_off(tmp_path: Path) -> None:
    place, folder, (keys, blocks) = KeyPlace(tmp_path), tmp_path / "nvme", sample(7, 8)
    with three_tiers(folder) as agent, host(agent, "a") as dpu:
        store(dpu, keys[::2].copy(), blocks[::2], persistent=True)
    with three_tiers(folder, *place.agent_options, ENCRYPTING) as agent, host(agent, "a") as dpu:
        store(dpu, keys[1::2].copy(), blocks[1::2], persistent=True)
        assert statuses(dpu, keys, blocks) == OK
    saved = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    assert [block[100:132].tobytes() in saved for block in blocks] == [True, False] * 4

    right = place.master.read_text()
    place.master.write_text(key_line(1, bytes(32)))
    refused = three_tiers(folder, *place.agent_options)
    with pytest.raises(AssertionError, match="wrong master key"), refused:
        pass
    assert refused.process.returncode == 2
    place.master.write_text(right)
    away = place.directory.rename(tmp_path / "unmounted")
    with pytest.raises(AssertionError, match="mount or restore"), refused:
        pass
    away.rename(place.directory)
    place.run("rotate-master")
    with three_tiers(folder, *place.agent_options) as agent, host(agent, "a") as dpu:
        assert dpu.pipeline == ""
        assert statuses(dpu, keys, blocks[:, 9:99], offset=9) == statuses(dpu, keys, blocks) == OK


@pytest.mark.hard
@pytest.mark.slow
def test_cluster_members_share_blocks_and_their_destruction(tmp_path: Path) -> None:
    place, fetched, remote = KeyPlace(tmp_path), sample(8), sample(9)
    large = keys_of(10, 2), tensors(2, 2 * SLOT_BYTES)
    with (
        cluster_of(2, *place.agent_options, ENCRYPTING) as cluster,
        host(cluster.agents[0], "a", "zstd") as one,
        host(cluster.agents[1], "a") as two,
    ):
        for each in (fetched, remote, large):
            store(one, *each)
        cluster.settle()
        assert statuses(two, *fetched) == statuses(two, *large) == OK
        place.destroy("a")
        assert statuses(two, *fetched) == statuses(two, *remote) == NOT_FOUND
        assert statuses(one, *fetched) == NOT_FOUND
        for each in (fetched, remote):
            store(two, *each)
        cluster.settle()
        assert statuses(one, *fetched) == statuses(two, *remote) == OK
