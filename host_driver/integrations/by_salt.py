"""The setting ``tenant_by_salt``, which vLLM's connector and LMCache's adapter share."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from host_driver.integrations.given_settings import EngineSettings
from kvlane.customers import BY_SALT, customer_suffix
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

_NAME_CHARACTERS = 128


def require_tenant(settings: EngineSettings) -> None:
    """Raise ``ConfigError`` if a policy could not tell whose customers an engine has."""
    if settings.driver.tls_directory and not settings.tenant:
        raise ConfigError('tenant_by_salt with TLS needs a tenant; set "tenant"')


def by_salt(namespace: Namespace) -> Namespace:
    """Return the namespace whose keys carry customers. It shares no block with the given one."""
    return replace(namespace, name=(namespace.name + BY_SALT)[-_NAME_CHARACTERS:])


def suffix_of_request(tenant: str, request: Any) -> bytes:
    """Return the ``customer_suffix`` of one of vLLM's requests."""
    return customer_suffix(tenant, request.cache_salt)
