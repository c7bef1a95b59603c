"""Each setting and command that takes a tenant covers the namespaces of the tenant's engines."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dpu_agent.base.tenant_names import UnmatchedEntries, tenant_of
from dpu_agent.cache._source_kernels import share_of
from dpu_agent.config import AgentConfig, TenantConfig
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.runtime.reload import require_reloadable
from dpu_agent.security.policy import parse_policy
from dpu_agent.tenants.table import Tenants
from host_driver.integrations.naming import named_by_content, of_tenant
from kvlane.base.settings.config import load_text
from kvlane.capsule import CommandStatus, Opcode
from kvlane.errors import CodecError, ConfigError
from kvlane.namespace import Namespace
from tests.support.agent.capsule_host import BLOCK_BYTES
from tests.support.agent.shared_lane import SharedLane, limited, send
from tests.support.offload.pipelines import AES, BLOCK, KeyPlace, decoded, encoded


def engine(tenant: str, rank: int = 0) -> str:
    described = Namespace(model="meta-llama/Llama-3", tensor_rank=rank)
    return of_tenant(tenant, named_by_content("vllm", described)).name


@pytest.mark.parametrize(
    ("namespace", "tenant"),
    [
        ("a", "a"),
        (engine("a"), "a"),
        (engine("a/b"), "a/b"),
        (engine("a/bc"), "a"),
        (engine("ab"), "ab"),
        ("/a", "/a"),
    ],
)
def test_a_namespace_belongs_to_the_longest_entry(namespace: str, tenant: str) -> None:
    assert tenant_of(namespace, {"a", "a/b"}) == tenant
    shares = Tenants(dict.fromkeys(("a", "a/b"), TenantConfig(share=0.1)))
    assert share_of(shares.sources.owner_of(Namespace(name=namespace))) == {"a": 1, "a/b": 2}.get(
        tenant, 0
    )


def test_an_entry_for_a_namespace_adds_to_its_tenants_pipeline(tmp_path: Path) -> None:
    place, entries = KeyPlace(tmp_path), {"a": f"lz4,{AES}", engine("a"): "zstd"}
    names = engine("a"), engine("a", 1), engine("ab")
    texts = [place.start("", name, tenant_steps=entries).text for name in names]
    assert texts == [f"zstd,{AES}", f"lz4,{AES}", ""]


def test_a_name_that_yaml_reads_as_a_number_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"tenants\.7 is a whole number; put it in quotes"):
        load_text(AgentConfig, "tenants: {7: {pipeline: zstd}}", "agent.yaml")


def test_keys_commands_cover_a_tenants_namespaces(tmp_path: Path) -> None:
    place, names = KeyPlace(tmp_path), (engine("a"), engine("a", 1), engine("ab"))
    *own, other = [(each := place.start(AES, name), encoded(each)) for name in names]
    place.run("rotate", "a", names[0])
    epochs = {row["tenant"]: row["epoch"] for row in json.loads(place.run("list", "--json"))}
    assert epochs == dict(zip(names, (2, 2, 1), strict=True))
    assert {decoded(*each) for each in own} == {BLOCK.tobytes()}
    assert names[1] in place.run("destroy", "a", exit_code=1)
    place.destroy("a")
    for each in own:
        with pytest.raises(CodecError, match="destroyed"):
            decoded(*each)
    assert decoded(*other) == BLOCK.tobytes()
    assert place.destroy(names[2]).splitlines()[0].endswith(": 1")


def test_ranks_share_one_quota_and_find_each_others_keys() -> None:
    rig = SharedLane(limited(stored_bytes=2 * BLOCK_BYTES))
    first, second, other = (rig.host(n) for n in (engine("a"), engine("a", 1), engine("ab")))
    assert rig.call(first, Opcode.STORE, 1, 2).result == 2
    assert rig.call(second, Opcode.STORE, 3).status == CommandStatus.OVER_QUOTA
    assert rig.call(second, Opcode.MATCH, 1, 2).result == 2
    assert rig.call(other, Opcode.STORE, 3, 4, 5).result == 3


def test_under_a_policy_ranks_share_one_quota_and_no_keys() -> None:
    rig = SharedLane(limited(stored_bytes=2 * BLOCK_BYTES))
    first, second = (rig.host(engine("a", rank), isolates_keys=True) for rank in range(2))
    assert rig.call(first, Opcode.STORE, 1, 2).result == 2
    assert rig.call(second, Opcode.MATCH, 1).result == 0
    assert rig.call(second, Opcode.STORE, 3).status == CommandStatus.OVER_QUOTA


def test_ranks_share_one_rate() -> None:
    rig = SharedLane(limited(gb_per_s=BLOCK_BYTES / 1e8))
    first, second = rig.host(engine("a")), rig.host(engine("a", 1))
    rig.call(first, Opcode.STORE, 1)
    send(second, Opcode.STORE, 2)
    rig.wait(10)
    assert second.responses() == []
    rig.wait(100)
    assert len(second.responses()) == 1


def test_ranks_share_one_turn_also_without_an_entry() -> None:
    rig = SharedLane(limited(weight=3))
    for tenant, rank in ("a", 0), ("a", 1), ("b", 0), ("b", 1), ("b", 2):
        rig.host(engine(tenant, rank))
    turns = rig.server._terms._turns
    (of_a, of_b) = turns[4:6]
    assert (of_a["children"], of_b["children"], of_a["quantum"]) == (2, 3, 3 * of_b["quantum"])


def test_isolated_keys_stay_as_they_are_under_a_weight() -> None:
    rig = SharedLane(limited())
    host = rig.host(engine("b"), isolates_keys=True)
    rig.call(host, Opcode.STORE, 1)
    rig.fairness.change(rig.fairness.config, config("{b: {weight: 2}}").tenant_table().quotas)
    rig.server.set_terms(host.session, SessionTerms(engine("b"), isolates_keys=True))
    assert rig.call(host, Opcode.MATCH, 1).result == 1
    assert rig.call(rig.host(engine("b", 1), isolates_keys=True), Opcode.MATCH, 1).result == 0


def config(quotas: str) -> AgentConfig:
    return load_text(AgentConfig, f"tenants: {quotas}", "agent.yaml")


def test_a_reload_takes_no_namespace_out_of_a_limit_of_bytes() -> None:
    old = config("{a: {stored_bytes: 1GiB}}")
    require_reloadable(old, config("{a: {stored_bytes: 2GiB}, ab/x: {weight: 2}}"))
    new = config("{a: {stored_bytes: 1GiB}, a/x: {weight: 2}}")
    for pair in (old, new), (new, old):
        with pytest.raises(ConfigError, match=r"change tenants\.a/x; restart"):
            require_reloadable(*pair)


def test_a_policy_grants_a_tenant_or_whole_names() -> None:
    rule = 'rules: [{{identities: ["*"], operations: [read], {}}}]'.format
    policy = parse_policy(rule("tenants: [a], namespaces: [b]").encode(), "policy")
    names = "a", engine("a"), engine("ab"), "b", engine("b")
    assert [name for name in names if policy.operations("x", name)] == ["a", engine("a"), "b"]
    assert not parse_policy(rule("tenants: a").encode(), "policy").operations("x", "b")
    with pytest.raises(ConfigError, match="without a star"):
        parse_policy(rule("tenants: [a/*]").encode(), "policy")


def test_an_entry_is_named_until_a_session_matches_it() -> None:
    entries = UnmatchedEntries()
    entries.watch(["a", "b"], [])
    assert entries.causes() == {}
    entries.note(engine("a"))
    assert "matched 'b' under tenants (" in entries.causes()["tenant_unmatched"]
    entries.watch(["a", "b", "c"], [engine("b"), engine("c")])
    assert entries.causes() == {}
