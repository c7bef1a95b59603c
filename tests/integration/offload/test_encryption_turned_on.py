"""Encryption begins above plain blocks by settings alone, and never conceals lost keys."""

from __future__ import annotations

import errno
import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import host_driver
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.runtime.first_keys import make_first_keys
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import DescriptorFile
from dpu_agent.segments.requests import Record
from dpu_agent.segments.segment_log import SegmentLog
from kvlane.capsule import KeyStatus
from kvlane.errors import StorageError
from kvlane_tools.replay.payload import fill
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    await_repair,
    cluster_of,
    files_in,
    host_of,
    keys_of,
    restart,
    retrieved,
    shared,
    store,
)
from tests.support.offload.pipelines import AES, KeyPlace

ENCRYPTS = f"--set=offload.pipeline={AES}"
ROOM_FOR_FRAMES = f"--block-bytes={2 * BLOCK_BYTES}"


@pytest.fixture
def place(tmp_path: Path) -> KeyPlace:
    """A master key, and an empty key directory."""
    place = KeyPlace(tmp_path)
    shutil.rmtree(place.directory)
    place.directory.mkdir()
    return place


@pytest.mark.slow
@pytest.mark.parametrize("setting", ["nvme.parity=0", "nvme.parity=1", "nvme.compression=zstd"])
def test_a_lone_agent_begins_to_encrypt(setting: str, place: KeyPlace, tmp_path: Path) -> None:
    for folder in (folders := [tmp_path / name for name in "abc"]):
        folder.mkdir()
    plain = f"--nvme={':'.join(map(str, folders))}", "--nvme-capacity=64MiB", f"--set={setting}"
    plain += "--nvme-segment=4MiB", "--capacity=8MiB", ROOM_FOR_FRAMES
    secret, keys = (*plain, *place.agent_options, ENCRYPTS), keys_of(1, 900)
    for end, options, pipeline in (600, plain, ""), (900, secret, AES):
        with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
            store(dpu, keys[600 * bool(pipeline) : end], persistent=True)
            assert (dpu.pipeline, all(retrieved(dpu, keys[:end]))) == (pipeline, True)

    saved = place.directory.rename(tmp_path / "saved")
    with pytest.raises(AssertionError, match="may hold encrypted blocks"), AgentProcess(*secret):
        pass
    for folder in folders:
        (folder / "needed-keys.json").unlink()
    with pytest.raises(AssertionError, match="has encrypted blocks"), AgentProcess(*secret):
        pass
    saved.rename(place.directory)
    with AgentProcess(*secret) as agent, host_driver.connect_sync(agent.control) as dpu:
        assert all(retrieved(dpu, keys))


def test_an_unreadable_block_may_be_encrypted(
    place: KeyPlace, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.EIO, "Input/output error")

    (folder := tmp_path / "ssd").mkdir()
    config = SegmentLogConfig((folder,), 64 << 20, segment_bytes=4 << 20, max_block_bytes=4096)
    with closing(SegmentLog.open(config)) as log, monkeypatch.context() as patch:
        block = np.zeros(4096, np.uint8)
        log.wait(log.append([Record(bytes(32), block.ctypes.data, block.nbytes, 0)], durable=True))
        patch.setattr(DescriptorFile, "read", fail)
        with pytest.raises(StorageError, match="may be encrypted, since one cannot be read"):
            make_first_keys(OffloadConfig(**place.settings), log)
    assert list(place.directory.iterdir()) == []


@pytest.mark.slow
@pytest.mark.parametrize("keys_come_first", [True, False])
def test_a_cluster_begins_to_encrypt_node_by_node(
    keys_come_first: bool, place: KeyPlace, tmp_path: Path
) -> None:
    """A node without keys takes no encrypted replica, so only two rounds refuse no STORE."""
    rounds = [place.agent_options] * keys_come_first + [[*place.agent_options, ENCRYPTS]]
    files = [files_in(tmp_path / name) for name in "abc"]
    with cluster_of(0, shared(copies=2), ROOM_FOR_FRAMES) as cluster:
        agents, kept, refused = cluster.add_together(files), [keys_of(0, 40)], 0
        await_repair(cluster)
        with host_of(agents[0]) as dpu:
            store(dpu, kept[0], persistent=True)
        for options, at in ((options, at) for options in rounds for at in range(3)):
            agents[at] = restart(cluster, agents[at], *files[at], *options)
            await_repair(cluster)
            for number, agent in enumerate(agents):
                keys = keys_of(len(kept), 8)
                fill(blocks := np.empty((len(keys), BLOCK_BYTES), np.uint8), keys)
                with host_of(agent) as dpu:
                    result = dpu.store(keys, blocks, persistent=True)
                    assert set(result.statuses) <= {KeyStatus.OK, KeyStatus.NOT_PERSISTENT}
                    kept.append(keys[result.ok])
                    refused += not result.ok.all()
                    has_keys = keys_come_first or number <= at
                    came = retrieved(dpu, np.concatenate(kept))
                    assert all(came if has_keys else came[:40])
        assert refused == (not keys_come_first)
        for at, agent in enumerate(agents):  # each block has two replicas
            agent.kill()
            with host_of(agents[at - 1]) as dpu:
                assert (dpu.pipeline, all(retrieved(dpu, np.concatenate(kept)))) == (AES, True)
            agents[at] = restart(cluster, agent, *files[at], *rounds[-1])
            await_repair(cluster)
