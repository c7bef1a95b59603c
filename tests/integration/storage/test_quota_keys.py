"""No change of a quota hides a block, and a change of the policy is refused if it would."""

import pytest

from dpu_agent.upkeep.isolation.feature import CONSENT
from kvlane.errors import OverQuotaError
from tests.support.backup.backups import keys_of, refusal_of, running, target_in
from tests.support.conversations.chats import say
from tests.support.storage.quota_files import (
    NAMESPACES,
    NUMBERS,
    QUOTAS,
    Access,
    files_at,
    unpack,
)

pytestmark = pytest.mark.slow
with_and_without_policy = pytest.mark.parametrize("has_policy", [False, True])
OTHER_QUOTAS = tuple(f"--set=tenants.{name}={{stored_bytes: 1GiB}}" for name in ("a/free", "b"))


def stored_bytes(access, agent):
    with access.host(agent, "a") as dpu:
        return {each.name: each.stored_bytes for each in dpu.stats().tenants}


@with_and_without_policy
@pytest.mark.parametrize("first", [None, QUOTAS, ()], ids=["new", "old", "old-without-quotas"])
def test_changed_quotas_hide_nothing_and_undo_no_deletion(tmp_path, has_policy, first):
    access = Access(tmp_path, has_policy=has_policy)
    folder = tmp_path if first is None else unpack(tmp_path, has_policy=has_policy)
    options, extra = (*files_at(folder / "files"), *access.options), range(10, 14)
    with running(*options, *(first or ())) as agent:
        if first is None:
            access.fill(agent)
        access.require_all(agent)
        for name in NAMESPACES:
            access.store(agent, name, extra)
    for turn, quotas in enumerate((QUOTAS, OTHER_QUOTAS, ())):
        with running(*options, *quotas) as agent:
            access.require_all(agent)
            for name in NAMESPACES:
                assert access.count(agent, name, extra) == len(extra) - turn
                with access.host(agent, name) as dpu:
                    assert not dpu.delete(keys_of([extra[turn]], name)).any()


@with_and_without_policy
@pytest.mark.parametrize("is_old", [False, True])
def test_a_quota_counts_the_blocks_in_the_files(tmp_path, has_policy, is_old):
    access = Access(tmp_path, has_policy=has_policy)
    folder = unpack(tmp_path, has_policy=has_policy) if is_old else tmp_path
    options = *files_at(folder / "files"), *access.options
    if not is_old:
        with running(*options, *QUOTAS) as agent:
            access.fill(agent)
    with running(*options, *QUOTAS) as agent:
        counted = stored_bytes(access, agent)
    room = counted["b/x"]
    assert room > 0
    # Release 0.3.0 has saved the blocks of a/free as those of a.
    assert counted == {"a": (3 if is_old else 2) * room, "a/free": 0, "b/x": room, "idle": 0}
    with running(*options, f"--set=tenants.b={{stored_bytes: {2 * room}}}") as agent:
        assert stored_bytes(access, agent) == {"b": 2 * room}
        with access.host(agent, "b/y") as dpu, pytest.raises(OverQuotaError):
            dpu.store(keys_of([99]), [b"more"])
        for name in ("b/x/1", "b/y"):
            with access.host(agent, name) as dpu:
                dpu.delete(keys_of(NUMBERS, name))
        access.store(agent, "b/y", [99])


@with_and_without_policy
def test_files_without_a_record_are_recognised_by_their_keys(tmp_path, has_policy):
    access = Access(tmp_path, has_policy=has_policy)
    files = unpack(tmp_path, has_policy=has_policy) / "files"
    (files / "isolation.json").unlink()
    if not has_policy:
        assert "stored_bytes" in refusal_of(*files_at(files))
    for quotas in (QUOTAS, ()):
        with running(*files_at(files), *access.options, *quotas) as agent:
            access.require_all(agent)


def test_a_lost_record_does_not_make_a_quota_rewrite_keys(tmp_path):
    access, files = Access(tmp_path, has_policy=False), files_at(tmp_path / "files")
    with running(*files, *QUOTAS) as agent:
        access.fill(agent)
    (tmp_path / "files/isolation.json").write_text("")
    with running(*files, *QUOTAS) as agent:
        access.require_all(agent)


@with_and_without_policy
@pytest.mark.parametrize("at_start", [False, True])
def test_an_old_backup_is_found_in_a_new_agent_and_in_its_backups(tmp_path, has_policy, at_start):
    access = Access(tmp_path, has_policy=has_policy)
    old = unpack(tmp_path, has_policy=has_policy) / "target"
    source = target_in(old, "restore_from" if at_start else "target")
    options = *files_at(tmp_path / "first"), *access.options
    with running(*options, source, *QUOTAS * at_start) as agent:
        if not at_start:
            access.store(agent, "c", NUMBERS)
            access.run(agent, "backup restore")
            assert access.count(agent, "c") == len(NUMBERS)
        access.require_all(agent)
        assert not at_start or stored_bytes(access, agent)["b/x"] > 0
    with running(*options, target_in(tmp_path / "new")) as agent:
        access.require_all(agent)
        access.run(agent, "backup create")
    source = target_in(tmp_path / "new", "restore_from")
    with running(*files_at(tmp_path / "second"), *access.options, source) as agent:
        access.require_all(agent)


def test_a_restore_that_would_hide_blocks_is_refused(tmp_path):
    access, target = Access(tmp_path, has_policy=False), target_in(unpack(tmp_path) / "target")
    with running(*files_at(tmp_path / "new"), target) as agent:
        access.store(agent, "a/other", NUMBERS)
        assert "restore into a new agent" in " ".join(
            access.run(agent, "backup restore", 2).split()
        )
        access.run(agent, "backup restore --tenant b")
        access.require_all(agent, ["b/x/1", "b/y"])
        assert access.count(agent, "a/other") == len(NUMBERS)
        with access.host(agent, "a/other") as dpu:
            dpu.delete(keys_of(NUMBERS, "a/other"))
        access.run(agent, "backup restore")
        access.require_all(agent)


@with_and_without_policy
def test_a_start_with_another_policy_keeps_old_files_and_backups(tmp_path, has_policy):
    access = Access(tmp_path, has_policy=has_policy)
    other = Access(tmp_path, has_policy=not has_policy)
    folder = unpack(tmp_path, has_policy=has_policy)
    remedy = "set that setting" if has_policy else "remove that setting"
    assert remedy in refusal_of(*files_at(folder / "files"), *other.options)
    restore = *files_at(tmp_path / "new"), target_in(folder / "target", "restore_from")
    assert remedy in refusal_of(*restore, *other.options)
    for options in (files_at(folder / "files"), restore):
        with running(*options, *access.options) as agent:
            access.require_all(agent)


@pytest.mark.parametrize("kind", ["cache", "persistent", "held"])
def test_a_new_policy_deletes_cache_and_needs_consent_for_more(tmp_path, kind):
    plain, secured = (Access(tmp_path, has_policy=each) for each in (False, True))
    files = files_at(tmp_path / "files")
    with running(*files) as agent:
        plain.store(agent, "a", NUMBERS, persistent=kind == "persistent")
        if kind == "held":
            with plain.host(agent, "a") as dpu:
                (chat := dpu.conversation("chat")).hold(3600)
                say(chat, 0, 20)
        agent.process.terminate()
        agent.process.wait()
    if kind != "cache":
        assert CONSENT in refusal_of(*files, *secured.options)
        (tmp_path / "files" / CONSENT).touch()
    with running(*files, *secured.options) as agent:
        assert secured.count(agent, "a") == 0
    assert not (tmp_path / "files" / CONSENT).exists()
    with running(*files) as agent:
        assert plain.count(agent, "a") == 0
