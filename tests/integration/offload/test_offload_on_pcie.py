"""On pcie, offload has the same outcomes for shared and for private memory of the host."""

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
from tests.support.driver.driver_calls import payload
from tests.support.offload.pipelines import AES, KEY, KeyPlace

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
        return dpu.alloc(COUNT * nbytes).reshape(COUNT, nbytes)
    dpu.register(rows := np.zeros((COUNT, nbytes), np.uint8))
    return rows


@pytest.mark.slow
@MEMORY
def test_blocks_are_decrypted_with_their_checksums(agent: AgentProcess, is_shared: bool) -> None:
    with connected(agent) as dpu:
        keys, blocks = (
            host_driver.block_chain(dpu.root_key, range(COUNT), 1),
            payload(COUNT, NBYTES),
        )
        assert dpu.store(keys, blocks).ok.all()
        into = rows_of(dpu, NBYTES + 8, is_shared=is_shared)
        result = dpu.retrieve(keys, into)
        assert np.array_equal(into[:, :NBYTES], blocks)
        assert not into[:, NBYTES:].any()
        assert result.checksums.tolist() == [zlib.crc32(block) for block in blocks]
        assert result.lengths.tolist() == [NBYTES] * COUNT


@pytest.mark.hard
@pytest.mark.slow
def test_a_destroyed_key_leaves_no_byte_in_the_host(agent: AgentProcess, place: KeyPlace) -> None:
    with connected(agent, "gone") as dpu:
        keys, into = (
            host_driver.block_chain(dpu.root_key, range(COUNT), 1),
            rows_of(dpu, NBYTES, is_shared=True),
        )
        assert dpu.store(keys, payload(COUNT, NBYTES)).ok.all()
        place.destroy("gone")
        assert set(dpu.retrieve(keys, into).statuses.tolist()) == {KeyStatus.NOT_FOUND}
        assert not into.any()


@MEMORY
def test_jobs_give_the_libraries_bytes(agent: AgentProcess, is_shared: bool) -> None:
    with connected(agent) as dpu:
        plain, sealed = (rows_of(dpu, n, is_shared=is_shared) for n in (NBYTES, NBYTES + 28))
        plain[:] = payload(COUNT, NBYTES)
        for row, output in zip(plain, dpu.encrypt(plain, sealed, key=KEY).outputs, strict=True):
            assert AESGCM(KEY).decrypt(output[:12].data, output[12:].data, b"") == row.tobytes()
        digests = dpu.checksum(plain, sealed, algorithm="sha256").outputs
        assert list(map(bytes, digests)) == [hashlib.sha256(row).digest() for row in plain]
        assert dpu.counters()["offload_host_buffers"] == 0


def test_source_and_target_may_overlap(agent: AgentProcess) -> None:
    with connected(agent) as dpu:
        rows, other = (rows_of(dpu, NBYTES + 28, is_shared=True) for _ in range(2))
        plain = rows[:, 5 : 5 + NBYTES]
        plain[:] = expected = payload(COUNT, NBYTES)
        assert dpu.encrypt(plain, rows, key=KEY).ok.all()
        assert dpu.decrypt(rows, plain, key=KEY).ok.all()
        assert np.array_equal(plain, expected)
        assert dpu.compress(plain[:, :999], other).ok.all()
        assert dpu.offload([Step("crc32c"), Step(AES, key=KEY)], plain[:, :999], other).ok.all()


def test_each_buffer_fails_by_itself(agent: AgentProcess) -> None:
    with connected(agent) as dpu:
        plain, summed, out = (rows_of(dpu, 68, is_shared=True)[:4] for _ in range(3))
        plain[:] = payload(4, 68)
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


@pytest.mark.slow
def test_the_batches_of_many_long_jobs_all_end(agent: AgentProcess) -> None:
    def sum_repeatedly(dpu: SyncDpu, count: int) -> None:
        sources, targets = dpu.alloc(count << 22).reshape(count, -1), dpu.alloc(count * 4)
        for _ in range(20):
            assert dpu.checksum(sources, targets.reshape(count, 4)).ok.all()

    with connected(agent) as one, connected(agent, "b") as other, ThreadPoolExecutor() as threads:
        list(threads.map(sum_repeatedly, (one, one, other), (3, 5, 12)))


def test_one_job_takes_shared_and_private_buffers(agent: AgentProcess) -> None:
    with connected(agent) as dpu:
        shared, private = (rows_of(dpu, NBYTES, is_shared=each) for each in (True, False))
        sources = [shared[0], private[0]]
        shared[0], private[0] = payload(2, NBYTES)
        result = dpu.checksum(sources, shared[1:3], algorithm="sha256")
        assert list(map(bytes, result.outputs)) == [hashlib.sha256(s).digest() for s in sources]
        assert not result.on_host.any()


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("profile", ["emulator", "bluefield-2"], ids=["agent", "host"])
def test_a_target_never_holds_unverified_plain_text(profile: str) -> None:
    """GCM writes all plain text before it checks the tag, so a watching thread would see it."""
    with host_driver.connect_sync(f"emulated:?link=pcie&offload.profile={profile}") as dpu:
        sealed, target = dpu.alloc(16 << 20).reshape(2, 1, -1)
        sealed.fill(0xFF)
        assert dpu.encrypt(sealed[:, :-28], sealed, key=KEY).ok.all()
        sealed[0, -1] ^= 1

        def decrypt_in_vain() -> None:
            for _ in range(10):
                with pytest.raises(AuthenticationError):
                    dpu.decrypt(sealed, target, key=KEY)

        with ThreadPoolExecutor(1) as thread:
            calls = thread.submit(decrypt_in_vain)
            while not calls.done():
                assert not target[0, :: 1 << 16].any()
            calls.result()
        assert (dpu.counters()["offload_host_buffers"] > 0) == (profile != "emulator")
