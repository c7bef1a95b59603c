"""SGLang's plugin loader has kvlane note a model's files before the scheduler loads them."""

import os
import sys
from types import ModuleType

import pytest

from tests.engines.sglang import host_pools  # noqa: F401 - first, for its stand-in

# isort: split
from sglang.srt import plugins
from sglang.srt.runtime_context import get_context

from host_driver.integrations import folder_name
from host_driver.integrations.file_history import claim
from host_driver.integrations.private_parts.sglang import SglangPart
from host_driver.integrations.sglang import weights as sglang_weights
from tests.support.waiting import wait_until


def chmod(file):
    file.chmod(0o660)


def write_and_restore_times(file):
    file.write_text("new")
    os.utime(file, (0, 0))


@pytest.fixture
def scheduler(monkeypatch):
    """A hooked stand-in for the scheduler, whose module needs a GPU."""

    class Scheduler:
        def __init__(self, load):
            load()

    module = ModuleType(SglangPart.SCHEDULER.module_name)
    module.Scheduler = Scheduler
    monkeypatch.setitem(sys.modules, SglangPart.SCHEDULER.module_name, module)
    monkeypatch.setattr(folder_name, "_notes", {})
    monkeypatch.setattr(plugins, "_plugins_loaded", False)
    plugins.load_plugins()
    yield Scheduler
    plugins.HookRegistry.reset()


@pytest.mark.parametrize("backend", ["dynamic", None])
@pytest.mark.parametrize("change", [chmod, write_and_restore_times])
def test_the_plugin_tells_metadata_from_bytes(scheduler, tmp_path, caplog, backend, change):
    weights = tmp_path / "model.safetensors"
    weights.write_text("old")
    os.utime(weights, (0, 0))
    noted_ns = weights.stat().st_ctime_ns

    def load():
        wait_until(lambda: change(weights) or weights.stat().st_ctime_ns > noted_ns)

    with get_context().override_server_args(
        model_path=str(tmp_path),
        hicache_storage_backend=backend,
        hicache_storage_backend_extra_config='{"class_name": "KvlaneHiCache"}',
    ):
        with claim(weights):
            scheduler(load)
        wait_until(lambda: sglang_weights.folder_name().value)
    is_sharing = "shares no blocks" not in caplog.text
    assert is_sharing == (backend == "dynamic" and change is chmod)


@pytest.mark.parametrize("is_hierarchical", [False, True])
def test_updates_are_followed_wherever_a_storage_may_be_attached_later(
    scheduler, monkeypatch, is_hierarchical
):
    steps = []
    monkeypatch.setattr(sglang_weights, "follow_updates", lambda: steps.append("follow"))
    with get_context().override_server_args(enable_hierarchical_cache=is_hierarchical):
        scheduler(lambda: steps.append("load"))
    assert steps == (["follow", "load"] if is_hierarchical else ["load"])
