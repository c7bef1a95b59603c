"""Cipher threads make and read the frames that ``Pipeline`` does, and leave failures to it."""

import itertools
import threading
import zlib
from dataclasses import replace

import numpy as np
import pytest

from dpu_agent.offload import cipher_threads, libraries
from dpu_agent.offload.frames import recipe_of
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import key_array
from tests.support.offload.cipher_rig import CipherRig
from tests.support.offload.pipelines import AES, KeyPlace, decoded

KINDS = ("", "zstd", "lz4", "deflate"), ("", "aes-128-gcm", AES), ("", "crc32c", "sha256")
PIPELINES = [",".join(filter(None, names)) for names in itertools.product(*KINDS)][1:]
SOME = ["zstd", "lz4", "deflate", "crc32c", f"zstd,{AES}", f"lz4,{AES},sha256"]
NOISE = np.random.default_rng(1).integers(1, 256, 120, np.uint8)
EVEN = np.tile(NOISE[:4], 30)
BLOCKS = [NOISE[:1], NOISE, EVEN, EVEN[:97]] * 5
"""More than one task takes."""
FIRST = key_array(999)


@pytest.fixture
def place(tmp_path):
    return KeyPlace(tmp_path)


@pytest.fixture
def rig(place):
    made = CipherRig(**place.settings)
    yield made
    made.close()


def keys_from(first, count=None):
    return key_array(*range(first, first + (count or len(BLOCKS))))


def sources(host, blocks):
    descriptors = host.descriptors(*range(0, 4 * len(blocks), 4))
    for at, block in enumerate(blocks):
        host.memory[1024 * at :][: len(block)] = block
        descriptors["length"][at], descriptors["checksum"][at] = len(block), zlib.crc32(block)
    return descriptors


def store(rig, host, keys, blocks=BLOCKS):
    flags = CommandFlags.CHECKSUM
    return rig.results(host, Opcode.STORE, keys, sources(host, blocks), flags=flags)["status"]


def retrieve(rig, host, keys, blocks=BLOCKS):
    """Return the statuses; each buffer has its block, or no byte."""
    host.memory[:] = 0
    targets = host.descriptors(*range(0, 4 * len(keys), 4), length=1024)
    results = rig.results(host, Opcode.RETRIEVE, keys, targets)
    for result, buffer, block in zip(results, host.memory.reshape(-1, 1024), blocks, strict=False):
        wanted = b"" if result["status"] else block.tobytes()
        assert buffer.tobytes() == wanted.ljust(1024, b"\0")
        assert result["status"] or result["length"] == len(block)
        assert result["status"] or result["checksum"] == zlib.crc32(block)
    return results["status"]


def known_host(rig, steps, tenant="a"):
    """A host whose first command, which Python takes, is over."""
    host = rig.host(steps, tenant)
    key = key_array(1000 + host.session)
    assert not store(rig, host, key, [EVEN]).any()
    rig.python_commands = 0
    return host


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("steps", PIPELINES)
def test_each_side_reads_the_frames_of_the_other(rig, place, steps):
    host, pythons, threads = rig.host(steps), keys_from(1), keys_from(100)
    assert not store(rig, host, pythons).any()
    assert not retrieve(rig, host, pythons[:1]).any()  # Python may have to derive its key
    rig.python_commands = 0
    assert not store(rig, host, threads).any()
    assert not retrieve(rig, host, pythons).any()
    assert not retrieve(rig, host, threads).any()
    assert rig.python_commands == 0
    judge = place.start(steps)
    for key, other, block in zip(threads, pythons, BLOCKS, strict=True):
        frame, model = rig.stored(key), rig.stored(other)
        assert decoded(judge, frame, key.tobytes()) == block.tobytes()
        assert len(frame) == len(model)
        assert recipe_of(key.tobytes(), frame) == recipe_of(other.tobytes(), model)
        if "aes" not in steps:
            out = np.empty(judge.bound(len(block)), np.uint8)
            assert out[: judge.encode(key.tobytes(), block, out)].tobytes() == frame.tobytes()
    counts = rig.offload.counts
    assert (counts["encoded_blocks"], counts["decoded_blocks"]) == (40, 41)
    assert counts["plain_bytes"] == 2 * sum(map(len, BLOCKS))
    assert counts["encoded_bytes"] == 2 * sum(len(rig.stored(key)) for key in threads)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("steps", SOME)
@pytest.mark.parametrize("at", [16, 22, 24, 40, -5, -1])
def test_a_changed_frame_costs_only_its_block(rig, steps, at):
    host, keys = known_host(rig, steps), keys_from(1)
    store(rig, host, keys)
    rig.stored(keys[18])[at] ^= 1
    statuses = retrieve(rig, host, keys)
    assert np.flatnonzero(statuses).tolist() == [18]
    assert rig.offload.counts["decoded_blocks"] == len(keys) - 1


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("steps", SOME)
@pytest.mark.parametrize("block", [NOISE, EVEN], ids=["noise", "even"])
def test_a_frame_of_another_length_sends_no_byte(rig, steps, block):
    host, plain = known_host(rig, steps), rig.host()
    store(rig, host, FIRST, [block])
    frame = rig.stored(FIRST[0]).copy()
    shorter = [frame[:end] for end in (16, 31, 32, 33, len(frame) - 17, len(frame) - 1)]
    for changed in (*shorter, np.append(frame, NOISE[:1])):
        rig.store.delete(FIRST)
        assert not store(rig, plain, FIRST, [changed]).any()
        assert retrieve(rig, host, FIRST, [block])[0] == KeyStatus.NOT_FOUND


@pytest.mark.parametrize("steps", ["lz4", "crc32c", f"zstd,{AES}"])
def test_a_block_that_differs_from_its_checksum_is_refused_alone(rig, steps):
    host, keys = known_host(rig, steps), keys_from(1)
    descriptors = sources(host, BLOCKS)
    descriptors["checksum"][[0, 6]] ^= 1
    results = rig.results(host, Opcode.STORE, keys, descriptors, flags=CommandFlags.CHECKSUM)
    assert set(results["status"][[0, 6]]) == {KeyStatus.CHECKSUM_MISMATCH}
    assert np.flatnonzero(retrieve(rig, host, keys)).tolist() == [0, 6]
    assert rig.python_commands == 0


def test_a_block_may_exceed_its_slot_if_its_frame_does_not(rig):
    host, long = known_host(rig, f"zstd,{AES}"), np.tile(EVEN, 8)
    assert not store(rig, host, FIRST, [long]).any()
    assert not retrieve(rig, host, FIRST, [long]).any()
    assert rig.python_commands == 0
    blocks = [*BLOCKS, np.random.default_rng(2).integers(0, 256, 900, np.uint8)]
    keys = keys_from(1, len(blocks))
    assert store(rig, host, keys, blocks).tolist() == [0] * len(BLOCKS) + [KeyStatus.BAD_LENGTH]
    assert not retrieve(rig, host, keys[:-1]).any()


def test_a_part_of_a_compressed_block(rig):
    host = known_host(rig, "lz4")
    store(rig, host, FIRST, [EVEN])
    part = {"flags": CommandFlags.PART, "part_offset": 7}
    (result,) = rig.results(host, Opcode.RETRIEVE, FIRST, host.descriptors(9, length=50), **part)
    assert (result["status"], result["length"], rig.python_commands) == (KeyStatus.OK, 50, 0)
    assert host.block(9).tobytes() == EVEN[7:57].tobytes().ljust(256, b"\0")


def test_a_frame_outlasts_its_pipeline_but_opens_only_for_its_tenant(rig):
    store(rig, known_host(rig, "deflate,sha256"), keys_from(1))
    store(rig, known_host(rig, f"zstd,{AES}"), keys_from(100))
    assert not retrieve(rig, rig.host(), keys_from(1)).any()
    assert rig.python_commands == 0
    assert not retrieve(rig, rig.host(), keys_from(100)).any()
    assert retrieve(rig, known_host(rig, f"zstd,{AES}", "b"), keys_from(100)).all()


@pytest.mark.slow
@pytest.mark.parametrize("compression", KINDS[0][1:])
def test_python_fills_the_trimmed_slots_after_a_rotation(rig, place, compression):
    host = known_host(rig, f"{compression},{AES}")
    store(rig, host, keys_from(1))
    place.run("rotate", "a")
    for first in (100, 200):
        assert not store(rig, host, keys_from(first)).any()
        assert rig.python_commands == 1
    assert not any(retrieve(rig, host, keys_from(first)).any() for first in (1, 100, 200))
    place.destroy("a")
    assert set(retrieve(rig, host, keys_from(200))) == {KeyStatus.NOT_FOUND}


@pytest.mark.slow
@pytest.mark.parametrize("waits", [None, 0, 1, 2, 3])
def test_a_session_may_end_at_any_stage(rig, waits):
    for _ in range(5):  # more than there are tasks
        host = known_host(rig, f"zstd,{AES}")
        if waits is None:
            rig.fabric.hold(WrOpcode.RDMA_READ)
        host.send(Opcode.STORE, keys_from(1), sources(host, BLOCKS))
        rig.turn()
        for _ in range(waits or 0):
            if rig.store.stats().writing:
                rig.wait()
                rig.turn()
        rig.server.close(host.session)
        rig.fabric.release()
        assert rig.store.stats().writing == 0
        rig.store.delete(keys_from(1))
    host = known_host(rig, f"zstd,{AES}")
    assert not store(rig, host, keys_from(1)).any()
    assert not retrieve(rig, host, keys_from(1)).any()


def test_python_runs_the_steps_of_a_library_without_symbols(rig, monkeypatch, caplog):
    hidden = [
        replace(each, functions={"zstd_compress": "absent"}) if "zstd" in each.algorithms else each
        for each in libraries._LIBRARIES
    ]
    monkeypatch.setattr(libraries, "_LIBRARIES", hidden)
    for first, steps, python_commands in ((1, f"zstd,{AES}", 2), (100, f"lz4,{AES}", 0)):
        host = known_host(rig, steps)
        assert not store(rig, host, keys_from(first)).any()
        assert not retrieve(rig, host, keys_from(first)).any()
        assert rig.python_commands == python_commands
    assert caplog.text.count("cipher threads cannot run zstd") == 1


def test_python_serves_while_the_kernels_are_compiled(rig, monkeypatch):
    asked = threading.Event()
    with monkeypatch.context() as patch:
        patch.setattr(cipher_threads, "is_compiled", lambda _: False)
        patch.setattr(cipher_threads, "compile_sets", lambda _: asked.set())
        host = known_host(rig, "zstd")
        assert not store(rig, host, keys_from(1)).any()
        assert asked.wait(30)
    cipher_threads._begin_compiling.cache_clear()
    for _ in range(2):
        assert not retrieve(rig, host, keys_from(1)).any()
        assert rig.python_commands == 2
