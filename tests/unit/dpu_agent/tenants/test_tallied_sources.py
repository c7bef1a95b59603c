"""A block counts for the limit that covers its namespace, however its owner is named."""

import numpy as np
import pytest

from dpu_agent.cache._source_kernels import MAX_SOURCE
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.tenants.owner_names import tenant_id
from dpu_agent.tenants.sources import Sources, source_of
from kvlane.namespace import Namespace

LIMIT = TenantQuota(stored_bytes=1 << 20)
SHARES, QUOTAS = ["a/shared"], {"a": LIMIT, "a/free": TenantQuota(weight=2), "b/x": LIMIT}
COUNTED = {"a": "a", "a/1": "a", "a/shared/1": "a", "a/free/1": "", "b/x/1": "b/x", "b/y": ""}


def is_counted_for(sources, owner, tenant):
    return sources.tallies.by_source[source_of(owner)] == sources.tallies.address_of(tenant)


@pytest.mark.parametrize(("name", "tenant"), COUNTED.items())
def test_a_block_keeps_its_limit_over_a_restart(name, tenant):
    before, after = Sources(SHARES, QUOTAS), Sources(SHARES, QUOTAS)
    owner = before.owner_of(Namespace(name=name))
    assert is_counted_for(before, owner, tenant)
    assert is_counted_for(after, after.owner_of_id(before.entry_id_of(source_of(owner))), tenant)
    after.names.learn(before.names.listed())
    assert is_counted_for(after, after.owner_of_id(before.id_of(owner)), tenant)


@pytest.mark.parametrize("name", COUNTED)
def test_the_blocks_of_a_removed_entry_go_to_the_tenant_above(name):
    before, after = Sources(SHARES, QUOTAS), Sources(quotas={name[0]: LIMIT})
    saved = before.id_of(before.owner_of_name(name))
    after.names.learn(before.names.listed())
    owner = after.owner_of_id(saved)
    assert is_counted_for(after, owner, name[0])
    assert after.ids_of(np.array([owner])).tolist() == [tenant_id(name[0])]


@pytest.mark.slow
def test_a_namespace_beyond_the_last_source_still_counts():
    sources = Sources(SHARES, QUOTAS)
    for number in range(MAX_SOURCE):
        sources.owner_of_id(number)
    for name, tenant in COUNTED.items():
        assert is_counted_for(sources, sources.owner_of(Namespace(name=name)), tenant)
