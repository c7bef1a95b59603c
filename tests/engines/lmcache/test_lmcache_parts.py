"""The adapter refuses an LMCache that lacks one of the private parts."""

from __future__ import annotations

from contextlib import closing

import pytest
from lmcache.v1.distributed.storage_manager import StorageManager
from lmcache.v1.multiprocess.engine_context import MPCacheServerContext

from host_driver.integrations.lmcache import KvlaneL2Adapter
from host_driver.integrations.private_parts.lmcache import LmcachePart
from kvlane.errors import ConfigError
from tests.engines.lmcache.adapters import Adapter
from tests.engines.lmcache.test_cleared_objects import LAYOUT, NEW, Server
from tests.engines.removed_parts import each_part, refused_without

PARAMS = {"target": "127.0.0.1:1", "weights_version": "1"}


@each_part(LmcachePart)
def test_a_release_without_a_part_is_refused_by_name(part):
    with refused_without(part):
        KvlaneL2Adapter(PARAMS)


def test_an_adapter_without_its_configuration_is_refused():
    with pytest.raises(ConfigError, match=r"LMCache \d.* without its L2AdapterConfigBase"):
        KvlaneL2Adapter(PARAMS)


def test_a_servers_adapter_without_a_storage_manager_is_refused():
    _server = object.__new__(MPCacheServerContext)
    with pytest.raises(ConfigError, match=r"LMCache \d.* without its StorageManager"):
        Adapter(**PARAMS)


def test_a_refused_write_gets_the_result_of_its_release(agent, monkeypatch):
    """After 0.6.0, LMCache answers with the objects and their owners."""
    reserve = StorageManager.reserve_write
    monkeypatch.setattr(StorageManager, "reserve_write", lambda *args: (reserve(*args), {}))
    with closing(Server(agent)) as server:
        server.plugin._clears._request.marks = ["from before a clear"]
        assert server.manager.reserve_write(NEW, LAYOUT) == ({}, {})
