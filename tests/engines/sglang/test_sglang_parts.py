"""A server's storage refuses an SGLang that lacks one of the private parts."""

from __future__ import annotations

import sys

import pytest

from tests.engines.sglang.host_pools import host_pool  # first, for its stand-in

# isort: split
from sglang.srt.runtime_context import get_context

from host_driver.integrations import sglang_plugin
from host_driver.integrations.private_parts import sglang as table
from host_driver.integrations.private_parts.sglang import SglangPart
from kvlane.errors import ConfigError
from tests.engines.removed_parts import each_part, refused_without, removed
from tests.engines.sglang.schedulers import BasePrefixCache, install_files
from tests.engines.sglang.storages import attach

NOWHERE = "127.0.0.1:1"


@pytest.fixture(autouse=True)
def _server(monkeypatch):
    install_files(monkeypatch)


@each_part(SglangPart)
def test_a_release_without_a_part_is_refused_by_name(part):
    with refused_without(part):
        attach(NOWHERE, host_pool())


@each_part(SglangPart)
def test_the_plugin_stops_no_server_that_lacks_a_part(part):
    with get_context().override_server_args(enable_hierarchical_cache=True), removed(part):
        assert sglang_plugin._note_files() is None


def test_a_servers_storage_without_a_tree_or_a_scheduler_is_refused():
    with pytest.raises(ConfigError, match=r"SGLang \d.* without its BasePrefixCache"):
        attach(NOWHERE, host_pool())
    _tree = BasePrefixCache()
    with pytest.raises(ConfigError, match=r"SGLang \d.* without its Scheduler"):
        attach(NOWHERE, host_pool())


def test_a_release_whose_server_cannot_be_recognised_is_refused(monkeypatch):
    monkeypatch.delitem(sys.modules, table._SCHEDULER)
    assert not table.is_server()
    monkeypatch.setattr(table, "_SCHEDULER", f"{table._SCHEDULER}_of_old")
    with pytest.raises(ConfigError, match=r"SGLang \d.* it lacks .*scheduler_of_old"):
        attach(NOWHERE, host_pool())
