"""The settings in SGLang's ``--hicache-storage-backend-extra-config``."""

from __future__ import annotations

from dataclasses import dataclass

from host_driver.integrations.given_settings import EngineSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class HiCacheSettings(EngineSettings):
    """Settings of one SGLang server."""

    OPTION = "--hicache-storage-backend-extra-config"
    FOR_ENGINE = ("backend_name", "module_path", "class_name", "interface_v1", "allocator")
    SWITCHES = ("kv_events",)

    kv_dtype: str = ""
    """The element type, for a cache that SGLang keeps as raw bytes."""
    kv_events: bool = False
    """Have SGLang tell routers which pages the agent has."""
