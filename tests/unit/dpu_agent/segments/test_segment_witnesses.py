"""Damaged manifests are noticed, and other files keep some room."""

import json
from dataclasses import asdict

import pytest

from dpu_agent.segments.layout import LOG_ID_BYTES, STRIPED_VERSION
from dpu_agent.segments.state import left_for_others_bytes
from dpu_agent.segments.volume import MANIFEST_FILE, DirectoryVolume, Manifest
from kvlane.errors import StorageFormatError

STRIPED = Manifest("ab" * LOG_ID_BYTES, 4, STRIPED_VERSION, parity=2, generation=6, lost=[1])


@pytest.fixture
def volume(tmp_path):
    volume = DirectoryVolume(tmp_path, "off")
    yield volume
    volume.close()


def test_each_flipped_bit_makes_a_manifest_with_parity_unreadable(tmp_path, volume):
    volume.write_manifest(STRIPED)
    assert volume.manifest() == STRIPED
    raw = (path := tmp_path / MANIFEST_FILE).read_bytes()
    with path.open("r+b", buffering=0) as file:
        for bit in range(8 * len(raw)):
            file.seek(0)
            file.write((int.from_bytes(raw, "big") ^ 1 << bit).to_bytes(len(raw), "big"))
            with pytest.raises(StorageFormatError):
                volume.manifest()


def test_a_manifest_of_format_3_has_no_checksum_and_opens(tmp_path, volume):
    (tmp_path / MANIFEST_FILE).write_text(json.dumps(asdict(STRIPED)))
    assert volume.manifest() == STRIPED


@pytest.mark.parametrize(("room_mib", "left_mib"), [(64, 8), (1 << 14, 512), (1 << 24, 1 << 14)])
def test_the_room_of_other_files_grows_with_the_disk(room_mib, left_mib):
    assert left_for_others_bytes(room_mib << 20) == left_mib << 20
