"""Cipher threads make and read the frames that ``cryptography`` does, and obey the key files."""

import zlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import host_driver
from dpu_agent.data.cipher.frame_mark import mark_of
from dpu_agent.offload.frames import BODY_AT, HEADER
from dpu_agent.segments.volume import segment_files
from host_driver import DriverConfig, KeyStatus, Namespace, Step
from kvlane.codecs.run import inverse
from tests.support.backup.backups import blocks_of, disks, keys_of, running
from tests.support.offload.pipelines import AES, KEY, KeyPlace, decoded
from tests.support.waiting import wait_until

ALL_KINDS = f"zstd,{AES},crc32c"
LENGTHS = [1, 15, 16, 17, 4096, 65536, 200_001]
BLOCKS = [np.random.default_rng(n).integers(1, 256, n, dtype=np.uint8) for n in LENGTHS]


def host(agent, pipeline=AES, name="a"):
    config = DriverConfig(pipeline=pipeline, verify_checksums=True)
    return host_driver.connect_sync(agent.control, namespace=Namespace(name=name), config=config)


def store(dpu, first, **options):
    keys = keys_of(range(first, first + len(BLOCKS)))
    assert dpu.store(keys, BLOCKS, **options).ok.all()
    return keys


def statuses_of(dpu, keys):
    """Retrieve; each buffer then has its block, or no byte."""
    buffers = [np.zeros_like(block) for block in BLOCKS]
    statuses = dpu.retrieve(keys, buffers).statuses
    for status, buffer, block in zip(statuses, buffers, BLOCKS, strict=True):
        assert not buffer.any() if status else (buffer == block).all()
    return set(statuses.tolist())


def frames_in(folder, keys, added_bytes=BODY_AT + 16):
    """Cut the frames of some keys out of the segment files, by their marks."""
    stored = b"".join(path.read_bytes() for path in segment_files(folder / "disk-0"))
    starts = [stored.index(mark_of(key)) for key in keys]
    ends = [at + added_bytes + LENGTHS[n % len(LENGTHS)] for n, at in enumerate(starts)]
    return [np.frombuffer(stored[at:end], np.uint8) for at, end in zip(starts, ends, strict=True)]


@pytest.mark.hard
@pytest.mark.parametrize("algorithm", [AES, pytest.param("aes-128-gcm", marks=pytest.mark.slow)])
def test_cryptography_reads_the_frames_of_the_threads_and_no_nonce_repeats(tmp_path, algorithm):
    place, options = KeyPlace(tmp_path), disks(tmp_path / "files")
    with running(*place.agent_options, *options) as agent, host(agent, algorithm) as dpu:
        batches = [store(dpu, first, persistent=True) for first in (0, 100, 200)]
        assert [statuses_of(dpu, keys) for keys in batches] == [{KeyStatus.OK}] * 3
        counters = dpu.stats().device_counters
        assert counters["offload_encoded_blocks"] == counters["offload_decoded_blocks"] == 21
    keys = [key for batch in batches for key in batch]
    frames, judge = frames_in(tmp_path / "files", keys), place.start(algorithm)
    for key, frame, block in zip(keys, frames, BLOCKS * 3, strict=True):
        assert decoded(judge, frame, key) == block.tobytes()
    assert len({frame[HEADER.size : BODY_AT].tobytes() for frame in frames}) == len(frames)
    salts = {frame[HEADER.size : BODY_AT - 12].tobytes() for frame in frames}
    assert len(salts) == 2, "Python seals the first command, and the threads have their own key"
    with running(*place.agent_options, *options) as agent, host(agent, algorithm) as dpu:
        assert [statuses_of(dpu, keys) for keys in batches * 2] == [{KeyStatus.OK}] * 6


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("steps", ["lz4", "deflate,sha256", ALL_KINDS])
def test_compressed_frames_outlast_demotion_deletes_and_a_restart(tmp_path, steps):
    options = *KeyPlace(tmp_path).agent_options, *disks(tmp_path / "files")
    keys, blocks = keys_of(range(400)), blocks_of(range(400))  # more than memory holds

    def found(dpu):
        buffers = np.zeros_like(blocks)
        ok = np.concatenate(
            [dpu.retrieve(keys[at : at + 40], buffers[at : at + 40]).ok for at in range(0, 400, 40)]
        )
        assert (buffers[ok] == blocks[ok]).all()
        assert not buffers[~ok].any()
        return ok.tolist()

    with running(*options) as agent, host(agent, steps) as dpu:
        for at in range(0, 400, 40):
            assert dpu.store(keys[at : at + 40], blocks[at : at + 40], persistent=True).ok.all()
        counters = dpu.stats().device_counters
        assert counters["offload_encoded_bytes"] < counters["offload_plain_bytes"] == blocks.nbytes
        assert all(found(dpu))
        dpu.delete(keys[::2])
    with running(*options) as agent, host(agent, "") as dpu:
        assert found(dpu) == [False, True] * 200


@pytest.mark.hard
@pytest.mark.parametrize("steps", [AES, pytest.param(ALL_KINDS, marks=pytest.mark.slow)])
def test_a_destroyed_key_opens_and_seals_nothing_more(tmp_path, steps):
    place = KeyPlace(tmp_path)
    with running(*place.agent_options) as agent, host(agent, steps) as dpu:
        store(dpu, 0)
        assert statuses_of(dpu, before := store(dpu, 100)) == {KeyStatus.OK}
        place.destroy("a")
        after = [store(dpu, first) for first in (200, 300)]
        assert statuses_of(dpu, before) == {KeyStatus.NOT_FOUND}
        assert [statuses_of(dpu, keys) for keys in after] == [{KeyStatus.OK}] * 2


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("at", [HEADER.size + 9, BODY_AT - 1, BODY_AT, -1])
def test_a_changed_frame_sends_no_byte(tmp_path, at):
    place, options = KeyPlace(tmp_path), disks(tmp_path / "files")
    with running(*place.agent_options, *options) as agent, host(agent) as dpu:
        store(dpu, 0)
        keys = store(dpu, 100, persistent=True)
        frames = [frame.copy() for frame in frames_in(tmp_path / "files", keys)]
        for frame in frames:
            frame[at] ^= 1
        dpu.delete(keys)
        with host(agent, "") as plain:
            assert plain.store(keys, frames).ok.all()
        assert statuses_of(dpu, keys) == {KeyStatus.NOT_FOUND}


@pytest.mark.hard
@pytest.mark.slow
def test_another_tenant_cannot_read_with_the_threads_keys(tmp_path):
    options = KeyPlace(tmp_path).agent_options
    with running(*options) as agent, host(agent) as own, host(agent, name="b") as other:
        store(own, 0), store(other, 100)
        assert KeyStatus.OK not in statuses_of(other, store(own, 200))


@pytest.mark.slow
def test_parts_short_buffers_and_checksums_are_as_without_the_threads(tmp_path):
    with running(*KeyPlace(tmp_path).agent_options) as agent, host(agent) as dpu:
        store(dpu, 0)
        key, block = store(dpu, 100)[-1:], BLOCKS[-1]
        whole = dpu.retrieve(key, [np.zeros(len(block) + 9, np.uint8)])
        assert (whole.lengths[0], whole.checksums[0]) == (len(block), zlib.crc32(block))
        short = dpu.retrieve(key, [part := np.zeros(1000, np.uint8)])
        assert (short.statuses[0], short.lengths[0]) == (KeyStatus.BAD_LENGTH, len(block))
        assert dpu.retrieve(key, [part], offset=77).ok.all()
        assert (part == block[77:1077]).all()


@pytest.mark.slow
@pytest.mark.parametrize("steps", [AES, ALL_KINDS])
def test_hosts_that_leave_amid_tasks_leak_nothing(tmp_path, steps):
    def work_and_leave(agent, first):
        with ThreadPoolExecutor(1) as thread, host(agent, steps) as dpu:
            keys = store(dpu, first)

            def work():
                for more in range(first + 10, first + 10_000, 10):
                    store(dpu, more), statuses_of(dpu, keys)

            ended = thread.submit(work)
            store(dpu, first + 20_000)
            dpu.close()
        assert isinstance(ended.exception(), host_driver.errors.KvlaneError)

    with running(*KeyPlace(tmp_path).agent_options, memory="64MiB") as agent:
        for first in range(0, 1_000_000, 100_000):
            work_and_leave(agent, first)
        with host(agent) as dpu:
            wait_until(lambda: dpu.stats().store.pinned == dpu.stats().store.writing == 0)
            assert [statuses_of(dpu, store(dpu, -first)) for first in (10, 20)] == [{0}] * 2


def test_a_job_runs_in_place_and_a_wrong_tag_costs_only_its_buffer():
    steps = [Step("lz4"), Step(AES, key=KEY), Step("crc32c")]
    with running() as agent, host(agent, "") as dpu:
        for _ in range(2):  # Python runs a lane's first job
            sealed = dpu.offload(steps, BLOCKS)
            opened = dpu.offload(inverse(steps), sealed.outputs, list(map(np.zeros_like, BLOCKS)))
            assert list(map(bytes, opened.outputs)) == list(map(bytes, BLOCKS))
        plain, rows = blocks_of(range(40)), dpu.alloc(40 * ((32 << 10) + 28)).reshape(40, -1)
        rows[:, : 32 << 10] = plain
        assert dpu.encrypt(rows[:, : 32 << 10], rows, key=KEY).ok.all()
        rows[30, 99] ^= 1
        with pytest.raises(host_driver.errors.AuthenticationError) as caught:
            dpu.decrypt(rows, rows, key=KEY)
        assert np.flatnonzero(~caught.value.results.ok).tolist() == [30]
        plain[30] = 0
        assert (rows[:, : 32 << 10] == plain).all()
        assert dpu.counters()["offload_host_buffers"] == 0
