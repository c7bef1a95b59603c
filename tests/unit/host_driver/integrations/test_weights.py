"""The digest of a model's files changes with its weights."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from host_driver.integrations.naming import files_digest, scales_digest
from kvlane.errors import ConfigError


def test_other_weights_have_another_digest(tmp_path: Path) -> None:
    # 28 and 4: blocks of old weights were served after an update.
    weights = tmp_path / "model.safetensors"
    weights.write_bytes(bytes(1_000_000))
    before = files_digest(tmp_path)
    weights.write_bytes(b"\1" * 1_000_000)
    assert before != files_digest(tmp_path)
    assert files_digest(weights) == files_digest(tmp_path)


def test_a_folder_without_weights_has_no_digest(tmp_path: Path) -> None:
    assert files_digest(tmp_path) == ""
    assert files_digest(tmp_path / "missing") == ""


def test_one_changed_byte_changes_the_digest(tmp_path: Path) -> None:
    file = tmp_path / "model.safetensors"
    size = 1 << 24
    file.write_bytes(bytes(size))
    before = files_digest(tmp_path)
    for first in range(0, size, size // 10):
        with file.open("wb") as weights:
            weights.seek(first)
            weights.write(b"1")
            weights.truncate(size)
        assert files_digest(tmp_path) != before


def test_only_the_caches_scales_are_in_their_digest(tmp_path: Path) -> None:
    def digest(name: str, data: bytes) -> str:
        places = {"weight": {"data_offsets": [0, 4]}, name: {"data_offsets": [4, 8]}}
        header = json.dumps(places).encode()
        content = len(header).to_bytes(8, "little") + header + data
        (tmp_path / "model.safetensors").write_bytes(content)
        return scales_digest(tmp_path)

    assert digest("attn.k_scale", b"aaaa1111") == digest("attn.k_scale", b"bbbb1111")
    assert digest("attn.k_scale", b"aaaa1111") != digest("attn.k_scale", b"aaaa2222")
    assert digest("bias", b"aaaa1111") == ""


def test_a_damaged_file_of_scales_is_refused_by_name(tmp_path: Path) -> None:
    (tmp_path / "model.safetensors").write_text("a pointer of Git LFS")
    with pytest.raises(ConfigError, match=r"model\.safetensors is no safetensors file"):
        scales_digest(tmp_path)
