"""The record gives back the rules of keys, also from version 1 and from mirrors that differ."""

from itertools import product

import pytest

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.tenants.isolation import IsolationRecord

ENTRIES = [None, TenantQuota(weight=2), TenantQuota(stored_bytes=1 << 20)]
RULES = KeyRules(frozenset({"a", "b/x"}), frozenset({"a/y"}))


def test_version_1_gives_the_rules_of_its_settings(tmp_path):
    settings = ["tenants.a.stored_bytes", "tenants.b/x.stored_bytes", "tenants.a/y"]
    file = MirroredFile(FileFormat("isolation.json", 1, 1), [str(tmp_path)], dict)
    for has_policy in (False, True):
        file.write({"settings": settings + ["security.policy_file"] * has_policy})
        found = IsolationRecord([str(tmp_path)]).found
        assert (found.rules, found.has_policy) == (RULES, has_policy)


def test_the_newest_sound_mirror_counts(tmp_path):
    folders = [tmp_path / name for name in "abc"]
    for folder in folders:
        folder.mkdir()
    IsolationRecord(map(str, folders)).write(KeyRules(), [], has_policy=False)
    IsolationRecord(map(str, folders[1:])).write(RULES, ["a/y"], has_policy=True)
    (folders[1] / "isolation.json").write_text("")
    found = IsolationRecord(map(str, folders)).found
    assert (found.rules, found.subtenants, found.has_policy) == (RULES, ("a/y",), True)
    assert IsolationRecord([str(folders[1])]).found is None


@pytest.mark.parametrize("has_policy", [False, True])
def test_rules_differ_for_each_tenant_whose_keys_differ(has_policy):
    def keys(rules, name):
        way = rules.isolation_of(SessionTerms(name, isolates_keys=has_policy))
        return way[0] and way

    all_rules = [
        KeyRules.of_quotas({n: e for n, e in zip(("a", "a/x", "b"), each, strict=True) if e})
        for each in product(ENTRIES, repeat=3)
    ]
    for ours, theirs, name in product(all_rules, all_rules, ("a", "a/x", "a/x/1", "a/y", "b/x")):
        assert name[0] in ours.differences(theirs) or keys(ours, name) == keys(theirs, name)
        mixed = ours.taking(theirs, {"a"})
        assert keys(mixed, name) == keys(theirs if name[0] == "a" else ours, name)
    assert all(KeyRules.parse(each.text) == each for each in all_rules)


@pytest.mark.parametrize("text", ["", "[]", '{"rewritten": 1, "exempt": []}', '{"exempt": []}'])
def test_malformed_rules_are_refused(text):
    with pytest.raises(ValueError, match=r"malformed|Expecting"):
        KeyRules.parse(text)
