"""A block in the files has its namespace's id only if ``owners.log`` has that name."""

import errno
import os

import numpy as np
import pytest

from dpu_agent.tenants import owner_names
from dpu_agent.tenants.owner_names import FILE_NAME, OwnerName, namespace_id, tenant_id
from dpu_agent.tenants.sources import Sources, source_of
from dpu_agent.upkeep.clearing.tenant_blocks import TenantBlocks
from kvlane.control.v1 import control_pb2
from kvlane.namespace import Namespace
from tests.support.storage.plain_stores import make_store


@pytest.fixture
def folders(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    return [tmp_path / name for name in "ab"]


def started(folders, shares=()):
    sources = Sources(shares)
    sources.names.read(map(str, folders))
    sources.names.scrub()
    return sources


def saved_id(sources, name, **fields):
    return sources.id_in_files(sources.owner_of(Namespace(name=name, **fields)))


def names_in(folders):
    return sorted(each.name for each in started(folders).names.listed())


def test_a_name_and_its_engine_outlast_a_restart_and_find_a_new_share(folders):
    first = started(folders)
    first.id_in_files(first.owner_of_name("shop/eu/\u00e4 rank 0"))
    saved = saved_id(first, "shop/eu/\u00e4 rank 0", tensor_size=2)
    second = started(folders, ["other", "shop/eu"])
    assert second.names.get(saved) == first.names.get(saved)
    assert second.names.get(saved).engine
    assert second.owner_of_id(saved) & 0xFF == 2


def test_a_new_name_is_appended_and_a_known_one_writes_nothing(folders):
    sources, path = started(folders), folders[0] / FILE_NAME
    inode = path.stat().st_ino
    saved_id(sources, "first")
    before = path.read_bytes()
    for name in ("first", "second", "second"):
        saved_id(sources, name)
    assert path.stat().st_ino == inode
    assert path.read_bytes().removeprefix(before).count(b"\n") == 1


def test_damage_at_any_byte_of_a_mirror_costs_no_name_and_invents_none(folders):
    sources, path = started(folders), folders[0] / FILE_NAME
    for name in "xy":
        saved_id(sources, name)
    sound = path.read_bytes()
    for at in range(len(sound)):
        for raw in sound[:at], sound[:at] + bytes([sound[at] ^ 1]) + sound[at + 1 :]:
            path.write_bytes(raw)
            (again := Sources()).names.read(map(str, folders))
            assert sorted(each.name for each in again.names.listed()) == ["x", "y"]
    started(folders)
    assert path.read_bytes() == sound


def test_a_mirror_that_was_removed_gets_all_names_with_the_next(folders):
    sources = started(folders)
    saved_id(sources, "x")
    (folders[0] / FILE_NAME).unlink()
    saved_id(sources, "y")
    assert names_in(folders[:1]) == ["x", "y"]


def test_on_a_full_disk_blocks_name_their_tenant_until_the_name_is_saved(folders, monkeypatch):
    def refuse(_descriptor):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    sources = started(folders)
    saved_id(sources, "shop/old")
    with monkeypatch.context() as full:
        for call in ("fsync", "fdatasync"):
            full.setattr(os, call, refuse)
        assert saved_id(sources, "shop/new") == tenant_id("shop")
        sources.names.retry()
        assert saved_id(sources, "shop/new") == tenant_id("shop")
        assert saved_id(sources, "shop/old") == namespace_id("shop/old")
        assert "No space left" in sources.names.failures()[0]
    sources.names.retry()
    assert saved_id(sources, "shop/new") == namespace_id("shop/new")
    assert names_in(folders) == ["shop/new", "shop/old"]


def test_beyond_the_limit_blocks_name_their_share_or_tenant(folders, monkeypatch):
    monkeypatch.setattr(owner_names, "MAX_OWNER_NAMES", 2)
    sources = started(folders, ["shop/eu"])
    assert sources.names.keep(tenant_id("shop/eu"))
    assert saved_id(sources, "shop/a") == namespace_id("shop/a")
    assert not sources.names.is_full
    assert saved_id(sources, "shop/b") == tenant_id("shop")
    assert saved_id(sources, "shop/eu/c") == tenant_id("shop/eu")
    assert sources.names.is_full
    sources.names.retain({tenant_id("shop/eu")})
    assert saved_id(sources, "shop/b") == namespace_id("shop/b")
    assert names_in(folders) == ["shop/b", "shop/eu"]


def test_the_second_name_of_one_id_falls_back_to_its_tenant(folders, monkeypatch):
    monkeypatch.setattr(owner_names, "_HASH_BITS", 0)
    sources = started(folders)
    assert saved_id(sources, "a/1") == owner_names.namespace_id("b/1")
    assert saved_id(sources, "b/1") == tenant_id("b")


def test_a_member_of_release_0_4_0_is_told_the_id_of_a_tenant():
    sources = Sources(["shop/eu"])
    owners = *map(sources.owner_of_name, ("shop/eu/a", "shop/b")), sources.owner_of_id(7)
    lost = sources.owner_of_id(namespace_id("lost"))
    told = [sources.entry_id_of(source_of(each)) for each in (*owners, lost)]
    assert told == [tenant_id("shop/eu"), tenant_id("shop"), 7, 0]


def test_a_name_that_does_not_give_its_id_counts_as_none():
    assert OwnerName.parse(control_pb2.OwnerName(id=7, name="shop")) == OwnerName(7)


@pytest.mark.parametrize(
    ("owner", "tenant", "namespace"),
    [
        (OwnerName.of_namespace("shop/eu"), "own", "own"),
        (OwnerName.of_namespace("shop/eu/a"), "own", "other"),
        (OwnerName.of_namespace("shop/europe"), "other", "other"),
        (OwnerName.of_namespace("shop"), "other", "other"),
        (OwnerName.of_tenant("shop/eu"), "own", "doubtful"),
        (OwnerName.of_tenant("shop/eu/a"), "own", "other"),
        (OwnerName.of_tenant("shop"), "doubtful", "doubtful"),
        (OwnerName.of_tenant("shop/us"), "other", "other"),
        (OwnerName(7), "doubtful", "doubtful"),
        (OwnerName(0), "doubtful", "doubtful"),
    ],
)
def test_only_a_namespace_leaves_no_doubt(owner, tenant, namespace):
    sources = Sources()
    entries = {"tenant": [sources.id_of(sources.owner_of_told(owner))]}
    scopes = TenantBlocks("shop/eu", sources), TenantBlocks("", sources, (), ["shop/eu"])
    counts = [int(each.may_have(entries)[0]) + int(each.surely_has(entries)[0]) for each in scopes]
    assert [("other", "doubtful", "own")[each] for each in counts] == [tenant, namespace]


@pytest.mark.parametrize("old", [OwnerName.of_tenant("shop"), OwnerName(0)])
def test_only_a_store_with_a_doubtful_owner_needs_a_walk(old):
    sources, store = Sources(), make_store()
    whose, keys = TenantBlocks("shop/eu", sources), np.eye(2, 32, dtype=np.uint8)
    owners = sources.owner_of_name("shop/us"), sources.owner_of_told(old)
    for row, needs_walk in enumerate([False, True]):
        store.reserve(keys[row : row + 1], np.array([128]), owners[row])
        assert whose.may_doubt(store) == needs_walk
