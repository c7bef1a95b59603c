"""Permissions, reports and the isolation of keys on the data path."""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.data.fairness._isolation_kernels import isolate
from dpu_agent.data.fairness.terms import SessionTerms, tenant_digest
from kvlane.capsule import CommandFlags, CommandStatus, KeyArray, Opcode
from tests.support.agent.capsule_host import key_array
from tests.support.agent.shared_lane import SharedLane

NEEDS = {
    Opcode.STORE: "may_write",
    Opcode.RETRIEVE: "may_read",
    Opcode.EXIST: "may_read",
    Opcode.MATCH: "may_read",
    Opcode.DELETE: "may_delete",
}


def isolated(keys: KeyArray, tenant: str) -> KeyArray:
    keys = keys.copy()
    isolate(keys.view(np.int64), *tenant_digest(tenant))
    return keys


@pytest.mark.parametrize("lacking", sorted(set(NEEDS.values())))
def test_a_command_without_permission_is_denied_and_reported(lacking: str) -> None:
    rig = SharedLane()
    host = rig.host("a", **{lacking: False})
    denied = [op for op in NEEDS if rig.call(host, op, 1).status == CommandStatus.DENIED]
    assert denied == [op for op in NEEDS if NEEDS[op] == lacking]
    assert rig.reports == [(host.session, op.name, 1, "denied") for op in denied]
    assert set(rig.server.executed) == {op.name for op in NEEDS if op not in denied}


def test_new_terms_hold_for_an_open_session() -> None:
    rig = SharedLane()
    host = rig.host("a")
    assert rig.call(host, Opcode.STORE, 1).result == 1
    rig.server.set_terms(host.session, SessionTerms("a", False, False, False))
    assert {rig.call(host, op, 1, 2).status for op in Opcode} == {CommandStatus.DENIED}
    assert rig.store.stats().blocks == 1


def test_samples_bad_regions_and_malformed_capsules_are_reported() -> None:
    rig = SharedLane()
    host = rig.host("a", audit_every=3)
    for _ in range(6):
        rig.call(host, Opcode.EXIST, 1, 2)
    rig.call(host, Opcode.STORE, 1, 5000)
    host.send_bytes(np.zeros(8, np.uint8))
    rig.run()
    refusals = [("STORE", 2, "bad_region"), ("UNKNOWN", 0, "bad_length")]
    assert [each[1:] for each in rig.reports] == [("EXIST", 2, "ok")] * 2 + refusals


def test_a_store_with_a_refused_block_is_reported_but_not_an_empty_one() -> None:
    rig = SharedLane()
    host = rig.host("a")
    descriptors = host.descriptors(0)
    rig.ask(host, Opcode.STORE, key_array(1), descriptors, CommandFlags.CHECKSUM)
    for length in (0, rig.store.block_bytes + 1):
        descriptors["length"] = length
        rig.ask(host, Opcode.STORE, key_array(1), descriptors)
    assert [each[-1] for each in rig.reports] == ["checksum_mismatch", "too_long"]


def test_no_key_names_the_block_of_another_tenant() -> None:
    rig = SharedLane()
    owner, colleague, other = (rig.host(name, isolates_keys=True) for name in "aab")
    owner.fill([1])
    rig.call(owner, Opcode.STORE, 1)
    stored = isolated(key_array(1), "a")
    assert rig.store.match(stored) == 1
    for key in (key_array(1), stored, stored ^ isolated(key_array(1), "b") ^ key_array(1)):
        assert rig.ask(other, Opcode.RETRIEVE, key, other.descriptors(1)).result == 0
        for opcode in (Opcode.EXIST, Opcode.MATCH, Opcode.DELETE):
            assert rig.ask(other, opcode, key).result == 0
        assert rig.ask(other, Opcode.STORE, key, other.descriptors(1)).results.status == [0]
    rig.call(colleague, Opcode.RETRIEVE, 1)
    assert (colleague.block(1) == owner.block(1)).all()


def test_keys_of_little_entropy_differ_in_every_word_and_carry_the_tenant() -> None:
    repeated = (int.from_bytes(bytes([n]) * 32, "little") for n in range(256))
    words = isolated(key_array(*(1 << bit for bit in range(256)), *repeated), "a").view(np.int64)
    assert len(np.unique(words)) == words.size
    assert (words[:, :2] ^ words[:, 2:] == tenant_digest("a")).all()


def test_the_digests_never_change() -> None:
    """The first value is from ``openssl mac SIPHASH``."""
    key = np.arange(32, dtype=np.uint8).reshape(1, 32)
    isolate(key.view(np.int64), *np.arange(240, 256, dtype=np.uint8).view(np.int64).tolist())
    assert key[0, :16].tobytes().hex() == "1e3d182f180b0dfb8094fbac1db16b93"
    assert tenant_digest("a") == (3037588690372015601, -7437200081648697353)
