"""The section ``tenants``, checked and sorted by use. Reading settings thus needs no kernel."""

from __future__ import annotations

import re
from collections.abc import Mapping

from dpu_agent.base.tenant_names import names_of
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.traffic import OTHER
from kvlane.codecs.steps import KINDS, parse_pipeline
from kvlane.customers import labelled_customer
from kvlane.errors import ConfigError
from kvlane.limits import MAX_TENANT_ENTRIES, MAX_TENANT_SHARES
from kvlane.namespace import Namespace

_ROUNDING = 1e-9
"""Tolerance for the sum of shares, which are floats."""
_LIKE_A_LABEL = re.compile(r"(^|/)@[0-9a-fA-F]{12,}\Z")
_FOR_CUSTOMERS = "share", "policy", "store_policy", "nvme_policy", "hbm_policy", "stored_bytes"


class TenantSections:
    """The shares, quotas and pipelines of all tenants."""

    def __init__(
        self, entries: Mapping[str, TenantConfig], offload: OffloadConfig | None = None
    ) -> None:
        """Raise ``ConfigError`` if the entries contradict each other or the section ``offload``."""
        self.entries = entries
        self._config = {name: entry for name, entry in entries.items() if entry.share}
        _check(entries, self._config)
        self._offload = offload = offload or OffloadConfig()
        self.quotas = {name: quota for name, entry in entries.items() if (quota := entry.quota)}
        self.pipelines = {name: entry.pipeline for name, entry in entries.items() if entry.pipeline}
        usual = {n: e.customer_stored_bytes for n, e in entries.items() if e.customer_stored_bytes}
        shared = {n: e.customer_share_bytes for n, e in entries.items() if e.customer_share_bytes}
        self.customer_limits = usual, shared
        self.cold_steps = {name: e.cold_step for name, e in entries.items() if e.cold_step}
        for name in self.cold_steps:
            if not offload.tables_directory:
                raise ConfigError(
                    f"tenants.{name}.cold_step needs offload.tables_directory; set it"
                )
            if "/" in name and name not in self._config:
                raise ConfigError(
                    f"tenants.{name}.cold_step cannot tell its blocks from its tenant's others; "
                    f"give the entry a share, or set the step for the whole tenant"
                )
        try:
            offload.validate(self.pipelines.values())
        except ConfigError as error:
            raise ConfigError(f"tenants: in the section offload, {error}") from None

    @property
    def shares(self) -> Mapping[str, TenantConfig]:
        """The entries that have a share, in the order of their numbers."""
        return self._config

    def steps_of(self, name: str) -> str:
        """Return the steps that the settings give a tenant or a namespace, in their order."""
        chosen = dict(parse_pipeline(self._offload.pipeline))
        for entry in reversed(names_of(name)):
            chosen |= parse_pipeline(self.pipelines.get(entry, ""))
        return ",".join(chosen[kind] for kind in KINDS if kind in chosen)


def _check_customer(name: str, entry: TenantConfig) -> None:
    if not labelled_customer(name):
        raise ConfigError(f"tenants.{name} is no customer's name; copy it from `kvlane customer`")
    for setting in entry.changed():
        if setting not in _FOR_CUSTOMERS:
            raise ConfigError(
                f"tenants.{name}.{setting} has no effect on a customer; set it for its tenant"
            )


def _check(entries: Mapping[str, TenantConfig], shares: Mapping[str, TenantConfig]) -> None:
    if len(entries) > MAX_TENANT_ENTRIES:
        raise ConfigError(f"tenants: {len(entries)} are named; name {MAX_TENANT_ENTRIES} at most")
    if len(shares) > MAX_TENANT_SHARES:
        raise ConfigError(
            f"tenants: {len(shares)} are named with a share; name {MAX_TENANT_SHARES} at most"
        )
    if OTHER in entries:
        raise ConfigError(f"tenants.{OTHER} is reserved for unnamed tenants; rename the namespace")
    for name, entry in entries.items():
        if _LIKE_A_LABEL.search(name):
            _check_customer(name, entry)
        if entry.max_age_s and "/" in name:
            raise ConfigError(
                f"tenants.{name}.max_age_s is for a whole tenant; set it for "
                f"{name.partition('/')[0]!r}"
            )
        try:
            Namespace(name=name)
        except ConfigError as error:
            raise ConfigError(f"tenants.{name}: {error}") from error
    whole = sum(tenant.share for tenant in shares.values())
    if whole > 1 + _ROUNDING:
        raise ConfigError(f"tenants: the shares add up to {whole:g}; lower them to 1 at most")
