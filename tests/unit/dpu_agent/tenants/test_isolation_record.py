"""The recorded settings change exactly when a restart changes a tenant's keys."""

from itertools import combinations, product

from dpu_agent.data.fairness.config import FairnessConfig, TenantQuota
from dpu_agent.data.fairness.lane_terms import isolation_of
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.tenants.isolation import IsolationRecord, isolating_settings

ENTRIES = [None, TenantQuota(weight=2), TenantQuota(stored_bytes=1 << 20)]


def keys_under(quotas, has_policy):
    """The rewriting of some namespaces' keys."""
    terms = [
        SessionTerms(tenant=name, isolates_keys=has_policy) for name in ("a", "a/x", "a/y", "b")
    ]
    ways = [isolation_of(each, FairnessConfig(tenants=quotas)) for each in terms]
    return [way if way[0] else None for way in ways]


def test_settings_with_equal_records_give_equal_keys():
    seen = []
    for outer, inner, has_policy in product(ENTRIES, ENTRIES, (False, True)):
        quotas = {name: entry for name, entry in (("a", outer), ("a/x", inner)) if entry}
        seen.append(
            (isolating_settings(quotas, has_policy=has_policy), keys_under(quotas, has_policy))
        )
    for (first, first_keys), (second, second_keys) in combinations(seen, 2):
        assert first != second or first_keys == second_keys, (first, second)


def test_only_a_change_above_stored_blocks_is_a_condition(tmp_path):
    def is_reported(settings, *, has_blocks=True):
        return bool(IsolationRecord([str(tmp_path)], settings, has_blocks=has_blocks).causes())

    assert not is_reported({"a"}), "earlier releases kept no record"
    assert [is_reported(each) for each in ({"a"}, set(), set())] == [False, True, False]
    assert not is_reported({"b"}, has_blocks=False)
    (tmp_path / "isolation.json").write_text("")
    assert [is_reported(each) for each in ({"a"}, {"b"})] == [False, True]
