"""A restore recognises the NVMe values of namespaces that the settings do not list."""

from random import Random

import pytest

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.nvmeof.values import known_namespaces
from dpu_agent.nvmeof.values.earlier_releases import find_overwritten
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.nvmeof.values.known_namespaces import KnownNamespaces, marks_of_names
from dpu_agent.tiers.lower_tier import key_rows
from tests.support.storage.plain_stores import make_store, put

NAME, HASH = "nvme-namespaces.json", Random(-99).randbytes(32)
VERSION_1 = """{"format": 1, "namespaces": ["team/kv"],
"sha256": "af4255ac5e48d6b5a007fc5ddf0f7de47e8a8ef856f469071e3c19c124e8ab4c"}"""


def are_overwritten(absent, present):
    put(store := make_store(len(present)), key_rows(present))
    return find_overwritten([key_rows(absent)], [store], lambda *_: None).has(key_rows(absent))


def test_overwritten_values_are_found_without_any_name():
    rng, maps = Random(0), [KeyMap(f"team-{number}/kv") for number in range(50)]
    keys = [b"%d" % 7**power for power in range(19)]
    pairs = [rng.sample(each.places_of(key), 2) for each in maps for key in keys]
    old, new = zip(*pairs, strict=True)
    assert are_overwritten(old, new[::2]).tolist() == [True, False] * (len(old) // 2)


@pytest.mark.parametrize(
    "keys",
    [
        pytest.param([bytes(31) + bytes([n]) for n in range(2)], id="counters"),
        pytest.param([HASH[:31] + bytes([n]) for n in range(2)], id="a hash and a layer"),
        pytest.param([bytes(24) + HASH[n : n + 8] for n in range(2)], id="short hashes"),
        pytest.param([HASH[:24] + HASH[n : n + 8] for n in range(10)], id="a common prefix"),
        pytest.param([b"x" * 27 + end for end in (b"query", b"value")], id="text"),
        pytest.param([HASH, HASH[::-1]], id="hashes"),
    ],
)
def test_usual_block_keys_are_not_taken_for_values(keys):
    assert not are_overwritten(keys[1:], keys[:1]).any()


def test_the_most_recent_namespaces_outlast_restarts(tmp_path, monkeypatch):
    monkeypatch.setattr(known_namespaces, "_KEPT_ROWS", 32)
    for name in "abac":
        assert not KnownNamespaces([tmp_path]).has_gaps
        KnownNamespaces([tmp_path]).add(marks_of_names([name]))
    assert KnownNamespaces([tmp_path]).marks == marks_of_names("ca")
    assert KnownNamespaces([tmp_path]).has_gaps


def test_a_file_of_version_1_is_read(tmp_path):
    (tmp_path / NAME).write_text(VERSION_1)
    assert KnownNamespaces([tmp_path]).marks == marks_of_names(["team/kv"])


def test_a_newer_file_counts_as_a_gap(tmp_path):
    MirroredFile(FileFormat(NAME, 3, 1), [tmp_path], dict).write({})
    KnownNamespaces([tmp_path]).add(b"")
    assert KnownNamespaces([tmp_path]).has_gaps
