"""PEM files work as people save them, or are named."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from pathlib import Path

import pytest
from cryptography.hazmat.primitives import serialization

from kvlane.control.tls import FILES, TlsDirectory
from kvlane.errors import ConfigError
from tests.support.agent.certificates import PEM, authority, contents, leaf, write_directory

ROOT = authority()
MIDDLE = authority(ROOT)
LEAF = leaf(MIDDLE)
PLAIN = contents([ROOT], LEAF, MIDDLE)
BEGIN = "-----BEGIN"
SAVED: dict[str, Callable[[str], bytes]] = {
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "a mark in each joined file": lambda text: text.replace(BEGIN, "\ufeff" + BEGIN).encode(),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "indented": lambda text: textwrap.indent(text, "    ").encode(),
    "one line": lambda text: text.replace("\n", " ").encode(),
    "no last newline": lambda text: text.replace("-\n" + BEGIN, "-" + BEGIN).strip().encode(),
    "remarks": lambda text: text.replace(BEGIN, "Name: Zürich\n" + BEGIN).encode("latin-1"),
}


def pem_in(folder: Path) -> list[bytes]:
    files = TlsDirectory(folder, of_agent=True, of_member=True).files
    return [files.authorities, files.chain, files.key]


@pytest.mark.slow
@pytest.mark.parametrize("way", SAVED)
def test_a_way_of_saving_changes_nothing(tmp_path: Path, way: str) -> None:
    assert pem_in(write_directory(tmp_path, [SAVED[way](pem.decode()) for pem in PLAIN])) == PLAIN


def test_one_file_may_hold_key_and_chain_in_any_order(tmp_path: Path) -> None:
    curve = b"-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n"
    key = LEAF.key_pem(serialization.PrivateFormat.TraditionalOpenSSL)
    both = MIDDLE.pem + curve + key + LEAF.pem + MIDDLE.pem
    assert pem_in(write_directory(tmp_path, [ROOT.pem, both, both])) == PLAIN


@pytest.mark.parametrize("name", FILES)
def test_a_damaged_file_is_named(tmp_path: Path, name: str) -> None:
    whole = PLAIN[FILES.index(name)]
    locked = serialization.BestAvailableEncryption(b"secret")
    for content in (
        b"",
        whole.decode().encode("utf-16"),
        whole[:-40],
        whole[:-5],
        whole + ROOT.pem[:99],
        whole[:50] + "é".encode() + whole[50:],
        ROOT.certificate.public_bytes(serialization.Encoding.DER),
        LEAF.key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, locked),
    ):
        (write_directory(tmp_path, PLAIN) / name).write_bytes(content)
        with pytest.raises(ConfigError, match=f"{name} (is cut off|has no usable key)"):
            pem_in(tmp_path)
