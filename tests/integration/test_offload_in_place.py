"""On pcie the agent works in the host's shared memory, with the same outcomes as in a workspace."""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace, Step, SyncDpu
from kvlane.errors import AuthenticationError
from tests.support.agent_process import AgentProcess
from tests.support.driver_calls import payload
from tests.support.pipelines import AES, KEY, KeyPlace

COUNT, NBYTES = 40, 4096
MEMORY = pytest.mark.parametrize("is_shared", [True, False], ids=["shared", "private"])


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> KeyPlace:
    return KeyPlace(tmp_path_factory.mktemp("keys"))


@pytest.fixture(scope="module")
def agent(place: KeyPlace) -> Iterator[AgentProcess]:
    words = "--link=pcie", "--capacity=16MiB", "--set=store.block_bytes=8192"
    with AgentProcess(*words, *place.agent_options) as running:
        yield running


def connected(agent: AgentProcess, tenant: str = "a") -> SyncDpu:
    config = DriverConfig(device_options={"link": "pcie"}, pipeline=AES)
    return host_driver.connect_sync(agent.control, namespace=Namespace(name=tenant), config=config)


def rows_of(dpu: SyncDpu, nbytes: int, *, is_shared: bool) -> np.ndarray:
    if is_shared:
        rows = dpu.alloc(COUNT * nbytes).reshape(COUNT, nbytes)
        dpu.compress(rows[:1, :1], rows[1:2])  # unlike a view, a copy waits for the new mapping
        rows[:] = 0
        return rows
    dpu.register(rows := np.zeros((COUNT, nbytes), np.uint8))
    return rows


def viewed_bytes(dpu: SyncDpu) -> int:
    return dpu.stats().device_counters["viewed_bytes"]


@MEMORY
def test_blocks_are_decrypted_with_their_checksums(agent: AgentProcess, is_shared: bool) -> None:
    with connected(agent) as dpu:
        keys, blocks = (
            host_driver.block_chain(dpu.root_key, range(COUNT), 1),
            payload(COUNT, NBYTES),
        )
        assert dpu.store(keys, blocks).ok.all()
        into, before = rows_of(dpu, NBYTES + 8, is_shared=is_shared), viewed_bytes(dpu)
        result = dpu.retrieve(keys, into)
        assert np.array_equal(into[:, :NBYTES], blocks)
        assert not into[:, NBYTES:].any()
        assert result.checksums.tolist() == [zlib.crc32(block) for block in blocks]
        assert result.lengths.tolist() == [NBYTES] * COUNT
        assert viewed_bytes(dpu) - before == blocks.size * is_shared


def test_a_destroyed_key_leaves_no_byte_in_the_host(agent: AgentProcess, place: KeyPlace) -> None:
    with connected(agent, "gone") as dpu:
        keys, into = (
            host_driver.block_chain(dpu.root_key, range(COUNT), 1),
            rows_of(dpu, NBYTES, is_shared=True),
        )
        assert dpu.store(keys, payload(COUNT, NBYTES)).ok.all()
        place.run("destroy", "gone", "--yes")
        assert set(dpu.retrieve(keys, into).statuses.tolist()) == {KeyStatus.NOT_FOUND}
        assert not into.any()


@MEMORY
def test_jobs_give_the_libraries_bytes(agent: AgentProcess, is_shared: bool) -> None:
    with connected(agent) as dpu:
        plain, sealed = (rows_of(dpu, n, is_shared=is_shared) for n in (NBYTES, NBYTES + 28))
        plain[:], before = payload(COUNT, NBYTES), viewed_bytes(dpu)
        for row, output in zip(plain, dpu.encrypt(plain, sealed, key=KEY).outputs, strict=True):
            assert AESGCM(KEY).decrypt(output[:12].data, output[12:].data, b"") == row.tobytes()
        assert viewed_bytes(dpu) - before == (plain.size + sealed.size) * is_shared
        digests = dpu.checksum(plain, sealed, algorithm="sha256").outputs
        assert list(map(bytes, digests)) == [hashlib.sha256(row).digest() for row in plain]
        assert dpu.counters()["offload_host_buffers"] == 0


def test_overlapping_buffers_and_other_steps_take_a_workspace(agent: AgentProcess) -> None:
    with connected(agent) as dpu:
        rows, other = (rows_of(dpu, NBYTES + 28, is_shared=True) for _ in range(2))
        plain, before = rows[:, 5 : 5 + NBYTES], viewed_bytes(dpu)
        plain[:] = expected = payload(COUNT, NBYTES)
        assert dpu.encrypt(plain, rows, key=KEY).ok.all()
        assert dpu.decrypt(rows, plain, key=KEY).ok.all()
        assert np.array_equal(plain, expected)
        assert dpu.compress(plain[:, :999], other).ok.all()
        assert dpu.offload([Step("crc32c"), Step(AES, key=KEY)], plain[:, :999], other).ok.all()
        assert viewed_bytes(dpu) == before


def test_failures_in_place_have_the_workspaces_statuses(agent: AgentProcess) -> None:
    with connected(agent) as dpu:
        plain, summed, out = (rows_of(dpu, 68, is_shared=True)[:4] for _ in range(3))
        plain[:], before = payload(4, 68), viewed_bytes(dpu)
        sources = [plain[0, :64], plain[1, :64], plain[2, :0], plain[3, :65]]
        result = dpu.offload(Step("crc32c"), sources, summed)
        assert result.statuses.tolist() == [KeyStatus.OK] * 3 + [KeyStatus.BAD_LENGTH]
        assert result.lengths.tolist() == [68, 68, 4, 0]
        summed[1, 0] ^= 1
        result = dpu.offload(Step("crc32c", undo=True), summed[:2], out[:2])
        assert result.statuses.tolist() == [KeyStatus.OK, KeyStatus.BAD_DATA]
        assert np.array_equal(result.outputs[0], plain[0, :64])
        assert dpu.encrypt(plain[:, :40], summed, key=KEY).ok.all()
        summed[2, 20] ^= 1
        with pytest.raises(AuthenticationError) as caught:
            dpu.decrypt(summed, out, key=KEY)
        assert caught.value.results.ok.tolist() == [True, True, False, True]
        assert not out[2].any()
        assert np.array_equal(out[3, :40], plain[3, :40])
        assert viewed_bytes(dpu) - before == 193 + 4 * 68 + 4 * 68 + 4 * 108 + 8 * 68


def test_the_batches_of_many_long_jobs_all_end(agent: AgentProcess) -> None:
    def sum_repeatedly(dpu: SyncDpu, count: int) -> None:
        sources, targets = dpu.alloc(count << 22).reshape(count, -1), dpu.alloc(count * 4)
        for _ in range(20):
            assert dpu.checksum(sources, targets.reshape(count, 4)).ok.all()

    with connected(agent) as one, connected(agent, "b") as other, ThreadPoolExecutor() as threads:
        list(threads.map(sum_repeatedly, (one, one, other), (3, 5, 12)))


def test_a_later_private_buffer_sends_its_batch_to_a_workspace(agent: AgentProcess) -> None:
    with connected(agent) as dpu:
        shared, private = (rows_of(dpu, NBYTES, is_shared=each) for each in (True, False))
        sources = [shared[0], private[0]]
        shared[0], private[0] = payload(2, NBYTES)
        result = dpu.checksum(sources, shared[1:3], algorithm="sha256")
        assert list(map(bytes, result.outputs)) == [hashlib.sha256(s).digest() for s in sources]
        assert not result.on_host.any()
