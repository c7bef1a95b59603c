"""The settings in LMCache's ``adapter_params``."""

from __future__ import annotations

from dataclasses import dataclass

from host_driver.integrations.by_salt import by_salt, require_tenant
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.lmcache_terms import require_plain_heads
from host_driver.integrations.naming import named_by_content
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

_KEY_FORMAT = "lmcache object key 1"


@dataclass(frozen=True, slots=True, kw_only=True)
class AdapterSettings(EngineSettings):
    """Settings of one adapter. LMCache's keys omit the weights, so it needs their version."""

    OPTION = "adapter_params"
    POSITIVE = ("connections", "deadline_ms", "lock_s")
    SWITCHES = ("tenant_by_salt",)

    kv_dtype: str = ""
    """The element type, which LMCache's keys omit. FP8 caches and quantising pipelines need it,
    and so do servers of one model that differ."""
    layout: str = ""
    """A name for the axis order, chunk size and anything else that shapes the bytes."""
    max_capacity_gb: float = 0.0
    """The usage at which LMCache starts to delete; 0 leaves eviction to the agent."""
    lock_s: float = 60.0
    """The lifetime of an unreleased lock. A lock does not stop the agent's eviction."""
    connections: int = 1
    """Connections that move objects in parallel."""
    tenant_by_salt: bool = False
    """Make each ``cache_salt`` a customer below the tenant, with a quota and keys of its own."""

    def __post_init__(self) -> None:
        EngineSettings.__post_init__(self)  # super() fails in a dataclass with slots
        if self.tenant_by_salt:
            require_tenant(self)
        require_plain_heads(self.kv_dtype)
        if self.max_capacity_gb < 0:
            raise ConfigError(f"max_capacity_gb must be 0 or more, not {self.max_capacity_gb}")
        if not isinstance(self.weights_version, str) or not self.weights_version.strip():
            raise ConfigError(
                f'LMCache\'s keys do not name the weights; give {self.OPTION} a "weights_version", '
                f"a text that changes with the checkpoint, its quantisation and its overrides"
            )

    @property
    def namespace(self) -> Namespace:
        """The namespace, with the properties that LMCache's keys omit."""
        described = Namespace(
            model="several",  # each is named in its keys
            weights_version=self.weights_version,
            kv_dtype=self.kv_dtype,
            layout=self.layout,
            engine_key_format=_KEY_FORMAT,
        )
        named = named_by_content("lmcache", described)
        return by_salt(named) if self.tenant_by_salt else named
