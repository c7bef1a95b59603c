"""The plugin that notes a model's files before vLLM loads them, and joins LMCache's connector.

Every vLLM beside kvlane runs it, so it imports little unless the engine uses kvlane.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from typing import Any

from host_driver.integrations.private_parts.vllm import VllmPart
from kvlane.errors import ConfigError

_CONNECTOR = "KvlaneConnector"
_TIER = "KvlaneTier"
_LMCACHE = "LMCacheMPConnector"


def register() -> None:
    """Note the files now, and whenever a core or a worker begins by asking for the plugins."""
    with suppress(ConfigError):  # the connector or tier reports it, if the engine has one
        # vLLM runs no plugin again in a forked process, or for a second engine.
        VllmPart.LOAD_PLUGINS.wrap(_load_and_note)
        if VllmPart.CONFIGURE.module_name in sys.modules:
            VllmPart.CONFIGURE.wrap(_create_and_note)
    _note_callers_files()


def _load_and_note(load: Any, *args: Any, **kwargs: Any) -> None:
    load(*args, **kwargs)
    _note_callers_files()


def _create_and_note(create: Any, *args: Any, **kwargs: Any) -> Any:
    engine = create(*args, **kwargs)
    _note_files(engine, is_front_end=True)
    return engine


def _note_callers_files() -> None:
    _note_files(next(VllmPart.CONFIG.callers(), None))


def _note_files(engine: Any, *, is_front_end: bool = False) -> None:
    if engine and engine.model_config and engine.kv_transfer_config:
        for settings in _own_settings(vars(engine.kv_transfer_config)):
            identity = import_module("host_driver.integrations.vllm.keys.model_identity")
            named = settings.get("weights_version", "")
            identity.note_folders(engine, named, is_front_end=is_front_end)
        if _LMCACHE in str(engine.kv_transfer_config):
            _join_lmcache(engine)


def _join_lmcache(engine: Any) -> None:
    if engine.lora_config:
        import_module("host_driver.integrations.vllm.patches.lmcache_lora").keep_adapters_apart()
    if any(VllmPart.CORE.callers()):
        import_module("host_driver.integrations.vllm.patches.lmcache_clears").follow_clears()


def _own_settings(transfer: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the settings of kvlane's connectors and tiers, also inside a ``MultiConnector``."""
    extra = transfer.get("kv_connector_extra_config") or {}
    if transfer.get("kv_connector") == _CONNECTOR:
        return [extra]
    found = [each for child in _listed(extra, "connectors") for each in _own_settings(child)]
    if not any(VllmPart.WORKER_WRAPPER.callers()):  # a tier runs in the core
        found += [tier for tier in _listed(extra, "secondary_tiers") if tier.get("type") == _TIER]
    return found


def _listed(extra: dict[str, Any], key: str) -> list[dict[str, Any]]:
    """Return a list of settings. Other connectors may use the key in their own way."""
    values = extra.get(key)
    return [each for each in values if isinstance(each, dict)] if isinstance(values, list) else []
