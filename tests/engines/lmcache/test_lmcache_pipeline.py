"""LMCache's objects pass a pipeline that quantises, if they have the declared type."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch

from kvlane.errors import ConfigError
from tests.engines.lmcache.adapters import Adapter, object_keys
from tests.support.waiting import wait_until


def test_quantised_objects_come_back_close(new_adapter: Callable[..., Adapter]) -> None:
    with pytest.raises(ConfigError, match="kv_dtype is not set"):
        new_adapter(pipeline="int8")
    adapter = new_adapter(pipeline="int8", kv_dtype="float16")
    wait_until(lambda: adapter.plugin.report_status()["is_healthy"])
    keys, (stored, loaded) = object_keys(1), adapter.objects(2)
    assert not adapter.store(keys, [stored]).is_successful()  # it holds uint8
    before, after = (each.raw_data.view(torch.float16) for each in (stored, loaded))
    before.normal_(generator=torch.Generator().manual_seed(1))
    stored.metadata.dtype, stored.metadata.shape = before.dtype, before.shape
    assert adapter.store(keys, [stored]).is_successful()
    assert adapter.load(keys, [loaded]) == [0]
    assert 0 < (before - after).abs().max() < 0.05
    assert new_adapter(kv_dtype="float16").look_up(keys) == []
