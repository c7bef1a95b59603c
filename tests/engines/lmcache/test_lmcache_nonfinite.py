"""LMCache's adapter stores no NaN and no infinity, where an object tells its type."""

from __future__ import annotations

import pytest
import torch
from lmcache.v1.distributed.l2_adapters import create_l2_adapter
from lmcache.v1.distributed.l2_adapters.plugin_l2_adapter import PluginL2AdapterConfig

from kvlane.errors import ConfigError
from tests.engines.lmcache.adapters import OBJECT_BYTES, object_keys
from tests.support.waiting import wait_until

HALF = OBJECT_BYTES // 2


@pytest.mark.parametrize(
    ("tensors", "kv_dtype", "stored"),
    [
        ([((HALF,), torch.bfloat16)], "", 2),
        ([((HALF,), torch.uint8), ((HALF // 4,), torch.float32)], "", 2),
        ([((HALF // 2,), torch.float16), ((HALF,), torch.int8)], "", 4),
        ([((2, HALF), torch.uint8)], "fp8_e4m3", 2),
        ([((OBJECT_BYTES - 1312,), torch.int8), ((2, 656), torch.uint8)], "", 2),  # FlashMLA's
        ([((OBJECT_BYTES,), torch.uint8)], "fp8_e4m3", 4),  # a serialiser's
    ],
)
def test_a_store_ends_before_the_object_with_nan(new_adapter, tensors, kv_dtype, stored):
    adapter = new_adapter(kv_dtype=kv_dtype)
    wait_until(lambda: adapter.plugin.report_status()["is_healthy"])
    keys, objects = object_keys(4, model_name=str(tensors)), adapter.objects(4)
    for each in objects:
        each.metadata.shapes = [torch.Size(shape) for shape, _ in tensors]
        each.metadata.dtypes = [dtype for _, dtype in tensors]
    objects[2].raw_data[-4:] = 0xFF
    assert adapter.store(keys, objects).is_successful() == (stored == 4)
    assert adapter.look_up(keys) == list(range(stored))
    assert adapter.plugin.report_status()["nonfinite"] == 4 - stored


@pytest.mark.parametrize(
    ("token_bytes", "value_bytes", "page_tokens", "kv_dtype"),
    [
        (584, 576, 64, ""),
        (584, 576, 2, ""),
        (528, 512, 32, ""),
        (528, 512, 1, ""),
        (288, 256, 64, "nvfp4_ds_mla"),
        (132, 128, 1, ""),
        (68, 64, 64, ""),
    ],
)
def test_deepseeks_records_are_tested_whatever_the_engines_page_size(
    new_adapter, token_bytes, value_bytes, page_tokens, kv_dtype
):
    adapter, noise = new_adapter(kv_dtype=kv_dtype), torch.Generator().manual_seed(0)
    wait_until(lambda: adapter.plugin.report_status()["is_healthy"])
    keys = object_keys(3, model_name=f"{token_bytes} {page_tokens}")
    objects, is_fp4 = adapter.objects(3, nbytes=64 * token_bytes), token_bytes in (288, 68)
    for each in objects:
        each.metadata.shapes = [torch.Size((1, 1, 64, token_bytes))]
        each.metadata.dtypes = [torch.uint8]
        pages = each.raw_data.view(-1, page_tokens * token_bytes)
        values = pages[:, : page_tokens * value_bytes].unflatten(1, (page_tokens, -1))
        pages.fill_(0x7F if token_bytes in (584, 528, 68) else 0x38)  # finite scales
        values.random_(0, 256 if is_fp4 else 0x7F, generator=noise)
        values[..., 448:576:2] |= 0x7F if token_bytes == 584 else 0  # low bytes of bfloat16
    (pages[-1, -4:] if is_fp4 else values[-1, -1, :128]).fill_(0xFF)
    assert not adapter.store(keys, objects).is_successful()
    assert adapter.look_up(keys) == [0, 1]
    assert adapter.plugin.report_status()["nonfinite"] == 1


def test_raw_keys_and_values_are_not_stored_without_their_type(adapter, caplog):
    keys, objects = object_keys(1), adapter.objects(1)
    objects[0].metadata.shapes = [torch.Size((2, HALF))]
    assert not adapter.store(keys, objects).is_successful()
    assert adapter.look_up(keys) == []
    assert '"kv_dtype"' in caplog.text


@pytest.mark.parametrize(
    ("token_bytes", "dtype", "kv_dtype"),
    [
        (144, torch.uint8, ""),  # NVFP4
        (196, torch.uint8, ""),  # TurboQuant
        (264, torch.uint8, "fp8"),
        (1152, torch.uint8, "auto"),
        (1056, torch.int8, ""),
    ],
)
def test_packed_heads_are_not_stored_if_no_setting_names_them(
    new_adapter, caplog, token_bytes, dtype, kv_dtype
):
    adapter = new_adapter(kv_dtype=kv_dtype)
    keys, objects = object_keys(1), adapter.objects(1, nbytes=32 * token_bytes)
    objects[0].metadata.shapes = [torch.Size((1, 1, 32, token_bytes))]
    objects[0].metadata.dtypes = [dtype]
    assert adapter.look_up(keys, dtype) == []
    assert not adapter.store(keys, objects).is_successful()
    assert adapter.look_up(keys, dtype) == []
    assert "packed heads" in caplog.text


def test_a_hybrid_models_states_are_stored_in_objects_of_their_own(adapter):
    keys, objects = object_keys(1, object_group_id=1), adapter.objects(1)
    objects[0].metadata.shapes, objects[0].metadata.dtypes = [torch.Size((2, HALF))], [torch.int8]
    assert adapter.look_up(object_keys(1), torch.bfloat16) == []
    assert adapter.store(keys, objects).is_successful()


@pytest.mark.parametrize("kv_dtype", ["nvfp4", "turboquant_k8v4", "int8_per_token_head"])
def test_packed_heads_are_refused_at_the_start(new_adapter, kv_dtype):
    with pytest.raises(ConfigError, match="cannot be tested for NaN"):
        new_adapter(kv_dtype=kv_dtype)


def test_a_serialiser_is_refused_at_the_start(agent):
    params = {"target": agent.control, "weights_version": "1"}
    told = {"module_path": "host_driver.integrations.lmcache", "class_name": "KvlaneL2Adapter"}
    config = PluginL2AdapterConfig.from_dict({**told, "adapter_params": params})
    config.serde_config = config._parse_serde_config({"serde": {"type": "fp8"}})
    with pytest.raises(ConfigError, match='remove "serde"'):
        create_l2_adapter(config)
