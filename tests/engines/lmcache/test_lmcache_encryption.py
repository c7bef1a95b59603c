"""LMCache's objects pass a pipeline that encrypts."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from tests.engines.encrypting_agent import ENCRYPTING, EncryptingAgent
from tests.engines.lmcache.adapters import OBJECT_BYTES, Adapter, contents, fill, object_keys

SLOT_BYTES = OBJECT_BYTES + (4 << 10)
"""An object with room for its frame."""


def test_encrypted_objects_come_back_until_their_key_is_destroyed(tmp_path: Path) -> None:
    agent = EncryptingAgent(tmp_path, "--link=pcie", f"--block-bytes={SLOT_BYTES}")
    with agent, closing(Adapter(agent.control, weights_version="1", **ENCRYPTING)) as adapter:
        keys, stored, loaded = object_keys(3), adapter.objects(3), adapter.objects(3, first=3)
        fill(stored)
        assert adapter.store(keys, stored).is_successful()
        assert adapter.load(keys, loaded) == [0, 1, 2]
        assert contents(loaded) == [1, 2, 3]
        agent.destroy_key()
        assert adapter.load(keys, loaded) == []
        fill(stored, first=4)
        assert adapter.store(keys, stored).is_successful()
        assert adapter.load(keys, loaded) == [0, 1, 2]
        assert contents(loaded) == [4, 5, 6]
