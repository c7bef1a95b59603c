"""Run with ``pytest`` in this folder. The fixtures start an emulated agent for each test."""

import numpy as np
import pytest
from kv_steps import planes, score

from host_driver import DriverConfig, block_chain

BLOCKS, ROWS, HEAD_DIM = 16, 256, 128
pytestmark = pytest.mark.kvlane_agent(**{"offload.steps": "kv_steps:score,kv_steps:planes"})


@pytest.fixture
def context(dpu):
    """Store a context of bfloat16 blocks, and return their keys and their values."""
    bits = np.random.default_rng(1).standard_normal((BLOCKS, ROWS, HEAD_DIM), np.float32)
    blocks = (bits.view(np.uint32) >> 16).astype(np.uint16)
    keys = block_chain(dpu.root_key, range(16 * BLOCKS), 16)
    assert dpu.store(keys, blocks).ok.all()
    return keys, (blocks.astype(np.uint32) << 16).view(np.float32)


def test_a_host_fetches_only_the_best_block(dpu, context):
    keys, values = context
    query = values[5].mean(axis=0)
    scores = np.zeros((BLOCKS, 1), np.float32)
    assert dpu.apply(score.step(query.tobytes()), keys, scores).ok.all()
    assert scores[:, 0] == pytest.approx(values.mean(axis=1) @ query, abs=1e-4)
    assert scores.argmax() == 5
    assert len(dpu.get(bytes(keys[scores.argmax()]))) == 2 * ROWS * HEAD_DIM


def test_the_inverse_restores_a_buffer(dpu):
    (split,) = dpu.offload(planes.step(), [b"aAbBcC"]).outputs
    assert bytes(split) == b"abcABC"
    restored = dpu.offload(planes.step(undo=True), [split], [bytearray(6)])
    assert bytes(restored.outputs[0]) == b"aAbBcC"


@pytest.mark.kvlane_dpu(config=DriverConfig(pipeline="planes@1,zstd"))
def test_a_pipeline_with_planes_stores_fewer_bytes(dpu, context):
    keys, values = context
    assert dpu.stats().store.bytes < 0.8 * values.nbytes / 2
    assert dpu.get(bytes(keys[0])) == (values[0].view(np.uint32) >> 16).astype(np.uint16).tobytes()
