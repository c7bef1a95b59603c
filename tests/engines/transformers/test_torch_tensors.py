"""The driver takes torch's tensors of the types that KV caches have."""

import pytest
import torch

import host_driver
from host_driver import DriverConfig, Namespace
from kvlane.errors import ConfigError

TYPES = torch.float16, torch.bfloat16, torch.float8_e4m3fn, torch.float8_e5m2


@pytest.fixture(scope="module")
def dpu():
    with host_driver.connect_sync("emulated:") as connection:
        yield connection


@pytest.mark.parametrize("dtype", TYPES, ids=str)
def test_tensors_come_back_as_a_list_or_as_rows(dpu, dtype):
    keys = host_driver.block_chain(dpu.root_key, [TYPES.index(dtype)] * 4, 1)
    blocks = torch.randn(4, 2, 64, requires_grad=True).to(dtype)
    assert dpu.store(keys, blocks).ok.all()
    back = torch.zeros(4, 2, 64).to(dtype)
    assert dpu.retrieve(keys, into=list(back)).ok.all()
    assert torch.equal(back.float(), blocks.float())


@pytest.mark.parametrize("dtype", TYPES, ids=str)
def test_a_tensor_with_gaps_or_on_a_device_is_refused(dpu, dtype):
    block = torch.zeros(4, 64).to(dtype)
    for wrong in block[:, :16], block.T, block.to("meta"):
        with pytest.raises(ConfigError, match=r"blocks\[0\].*contiguous"):
            dpu.store([bytes(32)], [wrong])


def test_a_lossy_pipeline_refuses_another_type_than_the_namespaces():
    namespace, config = Namespace(kv_dtype="bfloat16"), DriverConfig(pipeline="int8")
    block = torch.randn(2, 256)
    with host_driver.connect_sync("emulated:", namespace=namespace, config=config) as lossy:
        assert lossy.store([bytes(32)], [block.bfloat16()]).ok.all()
        with pytest.raises(ConfigError, match="holds float8_e4m3fn"):
            lossy.store([bytes(range(32))], [block.to(torch.float8_e4m3fn)])
