"""Quantising reads an array as its own type, or refuses it."""

from __future__ import annotations

import array
import socket
from collections.abc import Iterator
from typing import Any

import ml_dtypes
import numpy as np
import pytest

from host_driver import (
    DriverConfig,
    Namespace,
    Step,
    SyncDpu,
    connect,
    connect_sync,
    connect_sync_with_fallback,
)
from kvlane.errors import ConfigError
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of

VALUES = np.random.default_rng(0).normal(size=(2, 256))
HALF, BRAIN = VALUES.astype(np.float16), VALUES.astype(ml_dtypes.bfloat16)
LOSSY: dict[str, Any] = {
    "namespace": Namespace(name="lossy", kv_dtype="torch.bfloat16"),
    "config": DriverConfig(pipeline="int8"),
}


class Tensor:
    def __init__(self, values: np.ndarray) -> None:
        self.numpy = lambda: values


@pytest.fixture(scope="module")
def control() -> Iterator[str]:
    with AgentProcess("--capacity=1MiB", "--block-bytes=4KiB") as agent:
        yield agent.control


@pytest.fixture(scope="module", params=["agent", "outage"])
def dpu(control: str, request: pytest.FixtureRequest) -> Iterator[Any]:
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        if request.param == "outage":
            opened = connect_sync_with_fallback(f"127.0.0.1:{nobody.getsockname()[1]}", **LOSSY)
        else:
            opened = connect_sync(control, **LOSSY)
        with opened:
            yield opened


def error_of(outputs: Any, dtype: Any) -> float:
    return float(np.abs(np.stack(outputs).view(dtype).astype(float) - VALUES).max())


def test_the_type_of_the_sources_is_used(dpu: SyncDpu) -> None:
    for sources, dtype in (
        (HALF, HALF.dtype),
        (list(HALF), HALF.dtype),
        (map(Tensor, HALF), HALF.dtype),
        ([memoryview(row) for row in HALF], HALF.dtype),
        (BRAIN, BRAIN.dtype),
        (BRAIN.view(np.uint16), BRAIN.dtype),
        ([row.tobytes() for row in BRAIN], BRAIN.dtype),
    ):
        packed = dpu.quantise(sources).outputs
        assert error_of(dpu.dequantise(packed, np.empty(VALUES.shape, dtype)).outputs, dtype) < 0.05


def test_a_contradiction_is_refused(dpu: SyncDpu) -> None:
    single, packed = VALUES.astype(np.float32), dpu.quantise(HALF).outputs
    unpack = [Step("crc32c", undo=True), Step("int8", undo=True)]
    for call, cause in (
        (lambda: dpu.quantise(single), "holds float32"),
        (lambda: dpu.quantise([array.array("f", [1, 2])]), "holds float32"),
        (lambda: dpu.quantise(HALF.astype(">f2")), "holds >f2"),
        (lambda: dpu.quantise(HALF.astype(ml_dtypes.float8_e4m3fn)), "holds float8"),
        (lambda: dpu.quantise([HALF[0], BRAIN[0]]), r"sources\[1\] holds bfloat16"),
        (lambda: dpu.quantise(HALF, dtype="bfloat16"), "holds float16"),
        (lambda: dpu.offload([Step("int8"), Step("zstd")], HALF, [bytearray(999)] * 2), "float16"),
        (lambda: dpu.dequantise(packed, BRAIN.copy()), "output is float16"),
        (lambda: dpu.offload(unpack, packed, single), "holds float32"),
    ):
        with pytest.raises(ConfigError, match=cause):
            call()


@pytest.mark.parametrize("persistent", [False, True])
def test_a_lossy_store_takes_only_the_namespaces_type(dpu: SyncDpu, persistent: bool) -> None:
    keys = keys_of(1 + persistent, 2)
    for blocks in HALF, list(HALF), VALUES.astype(np.float32):
        with pytest.raises(ConfigError, match="kv_dtype is bfloat16"):
            dpu.store(keys, blocks, persistent=persistent)
    assert not dpu.exist(keys).any()
    assert dpu.store(keys, BRAIN).ok.all()
    assert dpu.retrieve(keys, into := np.empty_like(BRAIN)).ok.all()
    assert error_of(into, BRAIN.dtype) < 0.05


async def test_awaited_calls_do_the_same(control: str) -> None:
    async with await connect(control, **LOSSY) as dpu:
        packed = (await dpu.quantise(HALF)).outputs
        assert error_of((await dpu.dequantise(packed)).outputs, HALF.dtype) < 0.05
        with pytest.raises(ConfigError, match="holds float16"):
            await dpu.offload(Step("int8"), HALF)
        with pytest.raises(ConfigError, match="holds float16"):
            await dpu.store(keys_of(9, 2), HALF)


def test_a_lossless_store_takes_any_type(control: str) -> None:
    with connect_sync(control, namespace=Namespace(kv_dtype="bfloat16")) as dpu:
        assert dpu.store(keys_of(10, 2), VALUES).ok.all()
