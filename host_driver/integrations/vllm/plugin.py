"""The plugin that runs before a connector can: it notes a model's files before vLLM loads them,
keeps the inputs of decode engines closed, and joins LMCache's connector.

Every vLLM beside kvlane runs it, so it imports little unless the engine uses kvlane.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from copy import copy
from importlib import import_module
from typing import Any

from host_driver.integrations.private_parts.vllm import VllmFrontEndPart, VllmPart
from host_driver.integrations.vllm.protocol import connectors
from kvlane.errors import ConfigError

_LMCACHE = "LMCacheMPConnector"


def register() -> None:
    """Note the files now, and whenever a core or a worker begins by asking for the plugins."""
    with suppress(ConfigError):  # the connector or tier reports it, if the engine has one
        # vLLM runs no plugin again in a forked process, or for a second engine.
        VllmPart.LOAD_PLUGINS.wrap(_load_and_note)
        if VllmPart.CONFIGURE.module_name in sys.modules:
            VllmPart.CONFIGURE.wrap(_create_and_note)
        VllmPart.OPEN_EMBEDDINGS.wrap(_open_embeddings_for_others)
    _note_callers_files()


def _load_and_note(load: Any, *args: Any, **kwargs: Any) -> None:
    load(*args, **kwargs)
    _note_callers_files()


def _create_and_note(create: Any, *args: Any, **kwargs: Any) -> Any:
    engine = create(*args, **kwargs)
    _note_files(engine, is_front_end=True)
    transfer = engine.kv_transfer_config
    if transfer and connectors.connector_settings(vars(transfer)):
        connectors.have_lost_blocks_computed(transfer)  # workers read it before they make one
        _keep_chat_templates()
    return engine


def _open_embeddings_for_others(resolve: Any, engine: Any) -> None:
    """vLLM takes any engine that loads for a decode engine, and lets clients send it tensors."""
    transfer = engine.kv_transfer_config
    if transfer and connectors.only_kvlane_consumes(vars(transfer)):
        engine = copy(engine)  # it shares the model's configuration, which vLLM changes
        engine.kv_transfer_config = None
    resolve(engine)


def _keep_chat_templates() -> None:
    """Beside a connector that it does not know as a cache, vLLM takes a client's token ids."""
    part = VllmFrontEndPart.CACHES
    try:
        setattr(part.owner(), part.member, part.get() | {connectors.CONNECTOR})
    except ConfigError:
        if part.is_expected:
            raise


def _note_callers_files() -> None:
    _note_files(next(VllmPart.CONFIG.callers(), None))


def _note_files(engine: Any, *, is_front_end: bool = False) -> None:
    if engine and engine.model_config and engine.kv_transfer_config:
        transfer = vars(engine.kv_transfer_config)
        is_worker = any(VllmPart.WORKER_WRAPPER.callers())  # a tier runs in the core
        tiers = [] if is_worker else connectors.tier_settings(transfer)
        for settings in connectors.connector_settings(transfer) + tiers:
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
