"""All that LMCache tells an adapter about an object's bytes is in its key, or has no effect."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import fields
from typing import Any

import pytest
import torch
from lmcache.v1.distributed import api
from lmcache.v1.memory_management import MemoryObjMetadata

from host_driver.integrations.lmcache import object_keys as keys_module
from kvlane.errors import ConfigError
from tests.engines.lmcache.adapters import Adapter, object_keys
from tests.support.waiting import wait_until

KEYED = {
    "chunk_hash": b"other",
    "model_name": "other",
    "kv_rank": 2,
    "object_group_id": 1,
    "cache_salt": "other",
}
"""The fields of LMCache's keys, each with another value than ``object_keys`` gives it."""
JUDGED = {
    "holds the keyed fields": "identity",
    "in the key, if unusual": "dtype dtypes",
    "follows from the model and the chunk; a load compares the length": "shape shapes fmt",
    "no effect": "extra_attributes address phy_size ref_count pin_count cached_positions",
}
TOLD = ("ObjectKey", "ObjectKeyIdentity", "MemoryLayoutDesc")


def key_of(adapter: Adapter, key: Any) -> str:
    return adapter.plugin._maker.keys_of([key]).tobytes().hex()[:32]


def holding(objects: list[Any], dtype: torch.dtype) -> list[Any]:
    for each in objects:
        each.metadata.dtype = dtype
        each.metadata.shape = each.raw_data.view(dtype).shape
    return objects


def connected(adapter: Adapter) -> Adapter:
    wait_until(lambda: adapter.plugin.report_status()["is_healthy"])
    return adapter


def test_every_field_that_reaches_an_adapter_is_judged() -> None:
    kinds = [MemoryObjMetadata, *(getattr(api, name) for name in TOLD if hasattr(api, name))]
    names = {field.name for kind in kinds for field in fields(kind)}
    assert names - {*KEYED, *" ".join(JUDGED.values()).split()} == set()


def test_each_field_of_a_key_and_each_setting_changes_the_key(
    new_adapter: Callable[..., Adapter],
) -> None:
    adapter, (plain,) = new_adapter(), object_keys(1)
    told = {name: getattr(plain, name) for name in KEYED}
    others = [api.ObjectKey(**{**told, name: value}) for name, value in KEYED.items()]
    keys = [key_of(adapter, key) for key in (plain, *others)]
    for setting in ("weights_version", "kv_dtype", "layout"):
        keys.append(key_of(new_adapter(**{setting: "other"}), plain))
    assert len(set(keys)) == len(keys)


@pytest.mark.parametrize(
    ("dtype", "settings", "expected"),
    [
        (torch.bfloat16, {}, "ce90dd9262c7b0297fce2dadb5e0803a"),
        (torch.uint8, {}, "ce90dd9262c7b0297fce2dadb5e0803a"),
        (torch.float16, {"kv_dtype": "float16"}, "967d68d81b37e5c44f0a355a85ea14dd"),
    ],
)
def test_usual_and_declared_types_keep_the_keys_of_earlier_releases(
    agent: Any, dtype: torch.dtype, settings: dict[str, str], expected: str
) -> None:
    keys = object_keys(1)
    with closing(Adapter(agent.control, weights_version="1", **settings)) as adapter:
        adapter.look_up(keys, dtype)
        adapter.store(keys, holding(adapter.objects(1), dtype))
        assert key_of(adapter, keys[0]) == expected


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (torch.float16, torch.bfloat16),
        (torch.bfloat16, torch.float16),
        (torch.float8_e4m3fn, torch.float8_e5m2),
    ],
)
def test_types_of_one_size_do_not_share_objects(
    new_adapter: Callable[..., Adapter], ours: torch.dtype, theirs: torch.dtype
) -> None:
    writer, reader = connected(new_adapter()), connected(new_adapter())
    keys = object_keys(2, model_name=str(ours))
    assert writer.store(keys, holding(writer.objects(2), ours)).is_successful()
    assert reader.load(keys, holding(reader.objects(2), theirs)) == []
    assert reader.look_up(keys, theirs) == []
    assert reader.look_up(keys, ours) == [0, 1]
    assert reader.load(keys, holding(reader.objects(2), ours)) == [0, 1]


@pytest.mark.parametrize(("dtype", "kinds"), [(torch.uint8, 3), (torch.bfloat16, 1)], ids=str)
def test_amds_generations_share_no_raw_bytes(dtype: torch.dtype, kinds: int) -> None:
    (key,), made = object_keys(1), set()
    for generation in ("", "gfx942", "gfx950"):
        maker = keys_module.KeyMaker(bytes(32), "fp8_e4m3", gpu=generation)
        maker.learn_types(key.model_name, key.object_group_id, [dtype])
        made.add(maker.keys_of([key]).tobytes())
    assert len(made) == kinds


def test_serialised_objects_keep_the_type_that_the_lookup_named(
    new_adapter: Callable[..., Adapter],
) -> None:
    adapter, keys = connected(new_adapter()), object_keys(1)
    assert adapter.look_up(keys, torch.float16) == []
    assert adapter.store(keys, adapter.objects(1)).is_successful()
    assert adapter.look_up(keys, torch.float16) == [0]
    assert adapter.look_up(keys, torch.bfloat16) == []


def test_an_adapter_without_a_weights_version_does_not_start(agent: Any) -> None:
    with pytest.raises(ConfigError, match="weights_version"):
        Adapter(agent.control)
