"""Cipher threads quantise and restore stored blocks with the same bytes as ``Pipeline``."""

import zlib

import numpy as np
import pytest

from kvlane.capsule import KeyStatus, Opcode
from kvlane.codecs.number_formats import CODES
from kvlane.kernels.jit import JIT_ENABLED
from tests.support.agent.capsule_host import key_array
from tests.support.offload.cipher_rig import CipherRig
from tests.support.offload.pipelines import AES, KeyPlace

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="the threads' quantisers need the compiler")
NOISE = np.random.default_rng(1).integers(0, 256, 150, np.uint8)
NOISE[:6] = 0xFF, 0xFF, 0, 0x7C, 0x80, 0x7F  # NaN, and the infinity of each dtype
BLOCKS = [NOISE, np.tile(NOISE[6:10], 37), NOISE[:128], np.zeros(98, np.uint8)] * 5
"""More than one task takes."""
KEYS = key_array(*range(1, len(BLOCKS) + 1))


@pytest.fixture
def rig(tmp_path):
    made = CipherRig(**KeyPlace(tmp_path).settings)
    yield made
    made.close()


def store(rig, host, keys, blocks):
    descriptors = host.descriptors(*range(len(blocks)))
    for at, block in enumerate(blocks):
        host.block(at)[: len(block)], descriptors["length"][at] = block, len(block)
    return rig.results(host, Opcode.STORE, keys, descriptors)["status"].tolist()


def known_host(rig, steps, **elements):
    host = rig.host(steps, **elements)
    assert store(rig, host, key_array(1000 + host.session), [NOISE]) == [KeyStatus.OK]
    rig.python_commands = 0
    return host


def require_pythons_elements(rig, host, keys):
    host.memory[:] = 0
    results = rig.results(host, Opcode.RETRIEVE, keys, host.descriptors(*range(len(keys))))
    for at, key in enumerate(keys):
        wanted = np.zeros_like(host.block(at))
        length = rig.offload.pipelines[host.session].decode(key.tobytes(), rig.stored(key), wanted)
        assert host.block(at).tobytes() == wanted.tobytes()
        assert (results["status"][at], results["length"][at]) == (KeyStatus.OK, length)
        assert results["checksum"][at] == zlib.crc32(wanted[:length])


@pytest.mark.slow
@pytest.mark.parametrize("quantiser", CODES)
@pytest.mark.parametrize("rest", ["", ",zstd", ",lz4,crc32c", f",{AES}", f",zstd,{AES},sha256"])
def test_the_threads_write_and_read_pythons_frames(rig, quantiser, rest):
    for first, (dtype, group) in enumerate([("float16", 0), ("bfloat16", 32), ("float16", 7)]):
        host = known_host(rig, quantiser + rest, kv_dtype=dtype, head_dim=group)
        keys = key_array(*range(first * 20 + 1, first * 20 + 21))
        pipeline = rig.offload.pipelines[host.session]
        assert not any(store(rig, host, keys, BLOCKS))
        require_pythons_elements(rig, host, keys)
        assert rig.python_commands == 0
        for key, block in zip(keys, BLOCKS, strict=True):
            model, frame = np.empty(pipeline.bound(len(block)), np.uint8), rig.stored(key)
            model = model[: pipeline.encode(key.tobytes(), block, model)]
            assert len(frame) == len(model)
            same = slice(32 if AES in rest else None)  # each frame has its own nonce
            assert frame[same].tobytes() == model[same].tobytes()
            ours, theirs = np.empty((2, len(block)), np.uint8)
            pipeline.decode(key.tobytes(), frame, ours)
            pipeline.decode(key.tobytes(), model, theirs)
            assert ours.tobytes() == theirs.tobytes()


def test_python_takes_odd_blocks_and_those_that_would_grow(rig):
    host = known_host(rig, "int8")
    assert store(rig, host, KEYS[:2], [NOISE, NOISE[:99]]) == [KeyStatus.OK, KeyStatus.BAD_DATA]
    assert store(rig, host, KEYS[2:3], [NOISE[6:10]]) == [KeyStatus.OK]
    require_pythons_elements(rig, host, KEYS[2:3])
    assert rig.python_commands == 3


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("quantiser", ["int8", "fp8-e4m3"])
def test_a_forged_frame_is_read_as_python_reads_it(rig, quantiser):
    host, plain, key = known_host(rig, quantiser), rig.host(), KEYS[:1]
    store(rig, host, key, [NOISE])
    frame = rig.stored(key[0]).copy()
    for at in (*range(16, 48), -2, -1):
        for bits in (1, 0x7F, 0x80):
            rig.store.delete(key)
            forged = frame.copy()
            forged[at] ^= bits
            assert store(rig, plain, key, [forged]) == [KeyStatus.OK]
            if rig.results(host, Opcode.RETRIEVE, key, host.descriptors(0))["status"][0] == 0:
                require_pythons_elements(rig, host, key)
            else:
                assert at > 0  # any peak is valid
