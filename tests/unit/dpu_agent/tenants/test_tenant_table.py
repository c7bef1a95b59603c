"""One entry under ``tenants`` has all settings of a tenant."""

from __future__ import annotations

import pytest

from dpu_agent.config import AgentConfig
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.runtime.reload import require_reloadable
from kvlane.base.settings.config import load_text
from kvlane.errors import ConfigError
from kvlane.limits import MAX_TENANT_ENTRIES


def config(text: str) -> AgentConfig:
    return load_text(AgentConfig, text, "agent.yaml")


def test_one_entry_gives_share_pipeline_and_quota():
    one = config("tenants: {a: {share: 0.5, pipeline: zstd, weight: 2, stored_bytes: 1GiB}}")
    table = one.tenant_table()
    assert table.quotas == {"a": TenantQuota(weight=2, stored_bytes=1 << 30)}
    assert table.steps_of("a/vllm") == "zstd"
    assert table.shares["a"].share == 0.5


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("tenants: {a: {pipeline: aes-256-gcm}}", "key_directory"),
        ("tenants: {a: {pipeline: zip}}", "zip"),
        ("tenants: {a: {weight: 2, policy: lru}}", "share"),
        ("tenants: {a: {}}", "share"),
        ("tenants: {other: {weight: 2}}", "reserved"),
        ("tenants: {a/b: {max_age_s: 5}}", "set it for 'a'"),
        ("tenants: {a: {max_age_s: -1}}", "max_age_s"),
        (
            "{tenants: {a: {max_age_s: 5}}, "
            "nvmeof: {listen: 'tcp://127.0.0.1:4420', namespaces: {a/b: {id: 1, hosts: any}}}}",
            "NVMe values",
        ),
    ],
)
def test_a_contradictory_entry_is_refused_with_its_cause(text, cause):
    with pytest.raises(ConfigError, match=cause):
        config(text)


@pytest.mark.slow
def test_the_number_of_entries_is_limited():
    entries = [f"t{number}: {{weight: 2}}" for number in range(MAX_TENANT_ENTRIES + 1)]
    assert not config(f"tenants: {{{', '.join(entries[1:])}}}").tenant_table().shares
    with pytest.raises(ConfigError, match=f"{MAX_TENANT_ENTRIES} at most"):
        config(f"tenants: {{{', '.join(entries)}}}")


@pytest.mark.parametrize(
    "new",
    [
        "tenants: {a: {share: 0.3, gb_per_s: 2}}",
        "tenants: {a: {share: 0.5}, b: {weight: 2}}",
    ],
)
def test_shares_and_quotas_reload(new):
    old = config("tenants: {a: {share: 0.5, weight: 2}}")
    assert config(new) != old
    require_reloadable(old, config(new))


@pytest.mark.parametrize(
    ("entries", "name"),
    [
        ("a: {share: 0.5, pipeline: zstd}", "tenants.a.pipeline"),
        ("a: {share: 0.5, stored_bytes: 1GiB}", "tenants.a.stored_bytes"),
        ("a: {share: 0.5}, b: {share: 0.1}", "tenants with a share"),
        ("a: {share: 0.5, max_age_s: 60}", "tenants.a.max_age_s"),
    ],
)
def test_a_reload_names_the_setting_that_needs_a_restart(entries, name):
    with pytest.raises(ConfigError, match=name):
        require_reloadable(config("tenants: {a: {share: 0.5}}"), config(f"tenants: {{{entries}}}"))
