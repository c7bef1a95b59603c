"""Held: only a holder of a key reads or writes messages, across epochs and versions."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from dpu_agent.cluster.protocol.membership.key_ring import KeyRing, key_line
from dpu_agent.security.cluster_key_file import add_key, read_keys
from kvlane.errors import ConfigError, ProtocolError, VersionMismatchError

OLD, NEW = {1: bytes(32)}, {2: bytes(range(32))}
LINE = key_line(2, NEW[2])


def test_the_seal_has_its_documented_form_and_a_new_nonce_each_time() -> None:
    ring = KeyRing(NEW, Random(0))
    first, second = ring.seal(b"rumor"), ring.seal(b"rumor")
    assert first[:5] == b"\1\2\0\0\0"
    assert AESGCM(NEW[2]).decrypt(first[5:17], first[17:], first[:5]) == b"rumor"
    assert first[5:17] != second[5:17]


def test_every_changed_or_missing_byte_is_noticed() -> None:
    ring = KeyRing(OLD, Random(0))
    sealed = ring.seal(b"rumor")
    for at, byte in enumerate(sealed):
        for wrong in (sealed[:at], sealed[:at] + bytes([byte ^ 1]) + sealed[at + 1 :]):
            with pytest.raises(ProtocolError):
                ring.open(wrong)


def test_neighbouring_steps_of_a_rotation_understand_each_other() -> None:
    rings = [KeyRing(keys, Random(0)) for keys in (OLD, OLD | NEW, NEW | OLD, NEW)]
    for one, other in pairwise(rings):
        assert one.open(other.seal(b"x")) == other.open(one.seal(b"x")) == b"x"
    with pytest.raises(ProtocolError, match="epoch 1"):
        rings[-1].open(rings[0].seal(b"x"))


def test_versions_two_apart_are_refused_by_name() -> None:
    with pytest.raises(VersionMismatchError, match="version 3"):
        KeyRing(OLD, Random(0), 1).open(KeyRing(OLD, Random(0), 3).seal(b""))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_key_is_added_to_a_file_however_it_was_saved(encoding: str, tmp_path: Path) -> None:
    (path := tmp_path / "keys").write_bytes(f"# ours\r\n\r\n {LINE} ".encode(encoding))
    assert add_key(path) == 3
    assert list(read_keys(path)) == [2, 3]
    assert read_keys(path)[2] == NEW[2]


def test_a_new_file_is_for_its_owner_alone(tmp_path: Path) -> None:
    assert add_key(tmp_path / "keys") == 1
    assert (tmp_path / "keys").stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize("text", ["", LINE[2:], LINE[:-4], f"{LINE}\n{key_line(2, OLD[1])}"])
def test_a_wrong_file_is_named_and_its_keys_are_not_shown(text: str, tmp_path: Path) -> None:
    (path := tmp_path / "keys").write_text(text)
    with pytest.raises(ConfigError, match="keys") as refused:
        read_keys(path)
    assert LINE[2:12] not in str(refused.value)
