"""Block keys depend on all of an object key, and on nothing beside it."""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from host_driver.integrations.lmcache.object_keys import KeyMaker
from kvlane.customers import customer_id, customers_of

ROOT = bytes(range(32))


@dataclass(frozen=True)
class Key:
    """As LMCache's own."""

    chunk_hash: bytes = bytes(32)
    model_name: str = "model"
    kv_rank: int = 1
    object_group_id: int = 0
    cache_salt: str = ""


PLAIN = Key()


def test_every_field_makes_another_key() -> None:  # 3, 4, 5 and 28 of the published faults
    others = [
        replace(PLAIN, chunk_hash=bytes(31) + b"\1"),
        replace(PLAIN, chunk_hash=bytes(33)),
        replace(PLAIN, chunk_hash=bytes(24)),
        replace(PLAIN, model_name="model2"),
        replace(PLAIN, kv_rank=1 << 24 | 1),
        replace(PLAIN, object_group_id=1),
        replace(PLAIN, cache_salt="0"),
    ]
    keys = KeyMaker(ROOT).keys_of([PLAIN, *others])
    assert len(np.unique(keys, axis=0)) == 1 + len(others)


def test_a_key_is_the_same_in_any_company_and_any_process() -> None:  # 1 and 2
    several = [replace(PLAIN, kv_rank=rank, cache_salt=str(rank % 3)) for rank in range(9)]
    together = KeyMaker(ROOT).keys_of(several)
    for key, packed in zip(several, together, strict=True):
        np.testing.assert_array_equal(KeyMaker(ROOT).keys_of([key])[0], packed)
    golden = "cf3eb408e1d5eef7e8782bebfd0806f32757a00b62c6bb901f4b27686b4bd62f"
    assert KeyMaker(ROOT).keys_of([PLAIN])[0].tobytes().hex() == golden


def test_another_root_makes_other_keys() -> None:
    mine, theirs = (KeyMaker(root).keys_of([PLAIN]) for root in (ROOT, bytes(32)))
    assert (mine != theirs).any()


def test_with_a_tenant_each_key_carries_the_customer_of_its_salt() -> None:
    salts = ["a", "", "b", "a"]
    objects = [replace(PLAIN, kv_rank=rank, cache_salt=salt) for rank, salt in enumerate(salts)]
    keys = KeyMaker(ROOT, tenant="shop").keys_of(objects)
    assert customers_of(keys).tolist() == [customer_id("shop", s) if s else 0 for s in salts]
    np.testing.assert_array_equal(KeyMaker(ROOT, tenant="shop").keys_of(objects[:1]), keys[:1])
    assert not customers_of(KeyMaker(ROOT).keys_of(objects)).any()
