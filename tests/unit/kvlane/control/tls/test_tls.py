"""A second ``kvlane certs`` on a folder leaves the certificates in use valid."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvlane.control.tls import make_certificates
from kvlane.errors import ConfigError


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*.pem")}


@pytest.mark.parametrize("moved", ["authority", "authority/cert.pem", "authority/key.pem"])
def test_an_authority_that_was_moved_away_is_not_replaced(tmp_path: Path, moved: str) -> None:
    folder = tmp_path / "tls"
    make_certificates(folder, ["dpu"], ["ann"])
    (folder / moved).rename(tmp_path / "safe")
    before = files_in(folder)
    with pytest.raises(ConfigError, match="put the authority back"):
        make_certificates(folder, [], ["ann", "bob"])
    assert files_in(folder) == before
    (tmp_path / "safe").rename(folder / moved)
    make_certificates(folder, [], ["bob"])
    assert (folder / "bob/ca.pem").read_bytes() == before[folder / "agent/ca.pem"]


def test_a_renewal_keeps_a_second_authority(tmp_path: Path) -> None:
    for name in ("old", "new"):
        make_certificates(tmp_path / name, ["dpu"], [])
    listed = tmp_path / "new/agent/ca.pem"
    own, other = listed.read_bytes(), (tmp_path / "old/agent/ca.pem").read_bytes()
    for written, kept in ((other + own, other + own), (other, own), (own + other[:99], own)):
        listed.write_bytes(written)
        make_certificates(tmp_path / "new", ["dpu"], [])
        assert listed.read_bytes() == kept
