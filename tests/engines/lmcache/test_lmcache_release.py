"""Methods that releases of LMCache ask for beside the objects themselves."""

from __future__ import annotations

import os
import re
from importlib.metadata import version

import pytest
from lmcache.v1.distributed import api
from lmcache.v1.distributed.l2_adapters.base import L2AdapterInterface

from kvlane.errors import ConfigError
from tests.engines.lmcache.adapters import Adapter
from tests.engines.new_methods import NEW_METHOD, one_more_method


@pytest.mark.skipif(not hasattr(api, "MemoryTags"), reason="this release does not ask")
def test_objects_are_in_memory_that_other_hosts_reach(adapter: Adapter) -> None:
    expected = api.MemoryTags(api.MemorySegment.DRAM, api.MemoryResidency.REMOTE)
    assert adapter.plugin.get_memory_tags() == expected


def test_a_second_close_leaves_the_descriptors_of_others(adapter: Adapter) -> None:
    """Since 0.5.7 LMCache closes an adapter again if something around it could not be closed."""
    adapter.plugin.close()
    opened = [os.open(os.devnull, os.O_RDONLY) for _ in range(8)]
    adapter.plugin.close()
    for descriptor in opened:
        os.close(descriptor)  # fails if it is closed already


def test_a_release_that_asks_for_more_is_refused_by_name() -> None:
    refused = rf"LMCache {re.escape(version('lmcache'))} .*{NEW_METHOD}.*0\.5\.7"
    with (
        one_more_method(L2AdapterInterface, "host_driver.integrations.lmcache.adapter"),
        pytest.raises(ConfigError, match=refused),
    ):
        Adapter("127.0.0.1:1", weights_version="1")
