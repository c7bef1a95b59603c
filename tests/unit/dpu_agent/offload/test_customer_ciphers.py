"""Each customer's frames have a data key of their own, and the number of such keys has a limit."""

import numpy as np
import pytest

from dpu_agent.offload import customer_ciphers
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.frames import data_key_id
from dpu_agent.offload.pipelines import Pipelines
from host_driver.integrations.key_batches import keys_by_root
from kvlane.customers import BY_SALT, customer_suffix
from kvlane.errors import CodecError
from kvlane.namespace import Namespace
from tests.support.offload.pipelines import AES, BLOCK, KeyPlace


def key_id_of(pipelines, tenant, salt):
    """Encode a block of a customer, and return the id of its frame's data key."""
    pipeline = pipelines.for_session(Namespace(name=f"{tenant}/model{BY_SALT}"), AES)
    key = keys_by_root([bytes(32)], [customer_suffix(tenant, salt)]).tobytes()
    frame = np.empty(pipeline.bound(len(BLOCK)), np.uint8)
    return data_key_id(key, frame[: pipeline.encode(key, BLOCK, frame)])


def test_a_flood_of_salts_gets_no_keys_beyond_its_tenants_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(customer_ciphers, "MAX_CUSTOMER_KEYS", 3)
    monkeypatch.setattr(customer_ciphers, "_COUNT_EVERY_S", -1)
    keys = KeyPlace(tmp_path)
    pipelines = Pipelines(OffloadConfig(**keys.settings))
    ids = [key_id_of(pipelines, "shop", salt) for salt in "abc"]
    assert len(set(ids)) == 3
    assert pipelines.causes() == {}
    with pytest.raises(CodecError, match="3 customers"):
        key_id_of(pipelines, "shop", "d")
    assert list(pipelines.causes()) == ["customer_keys_full"]
    assert key_id_of(pipelines, "shop", "a") == ids[0]
    assert key_id_of(pipelines, "bank", "d") not in ids
    keys.destroy("shop/b")
    assert key_id_of(pipelines, "shop", "d") not in ids
