"""The plugin that notes a model's files before SGLang loads them, and follows their updates.

Every SGLang beside kvlane runs it, so it imports little unless the server may use kvlane.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module

from host_driver.integrations.private_parts.sglang import SglangPart
from kvlane.errors import ConfigError


def register() -> None:
    """Hook the start of a scheduler, which has its resolved arguments and then loads the model."""
    scheduler = SglangPart.SCHEDULER
    if scheduler.module_name in sys.modules:
        hooks = import_module("sglang.srt.plugins.hook_registry")
        target = f"{scheduler.module_name}.{scheduler.path}.__init__"
        hooks.HookRegistry.register(target, _note_files, hooks.HookType.BEFORE)


def _note_files(*_: object, **__: object) -> None:
    # A release that does not fit is reported by the storage, if the server uses it.
    with suppress(ImportError, AttributeError, ValueError, ConfigError):
        argument = import_module("sglang.srt.runtime_context").get_context().config_leaf
        settings = str(argument("hicache_storage_backend_extra_config"))
        may_be_kvlane = "KvlaneHiCache" in settings or settings.startswith("@")  # a file
        if argument("hicache_storage_backend") == "dynamic" and may_be_kvlane:
            import_module("host_driver.integrations.sglang.weights").note_folders()
        if argument("enable_hierarchical_cache"):  # the storage may be attached after an update
            import_module("host_driver.integrations.sglang.weights").follow_updates()
