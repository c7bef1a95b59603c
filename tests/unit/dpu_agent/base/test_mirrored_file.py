"""A mirrored file gives only what was written, and repairs its mirrors."""

import pytest

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile, MirroredFiles
from kvlane.errors import StorageFormatError

FORMAT = FileFormat("list.json", version=3, first_with_checksum=3)
CONTENT = {"ids": ["0a", "1b"], "count": 70080}


def opened(folders, form=FORMAT):
    return MirroredFile(form, map(str, folders), lambda saved: (saved["ids"], saved["count"]))


@pytest.fixture
def folders(tmp_path):
    made = [tmp_path / name for name in "abc"]
    for folder in made:
        folder.mkdir()
    return made


@pytest.mark.slow
def test_no_flipped_bit_changes_the_content(folders):
    file = opened(folders[:2])
    assert file.write(CONTENT)
    sound = file.paths[0].read_bytes()
    for bit in range(8 * len(sound)):
        damaged = bytearray(sound)
        damaged[bit // 8] ^= 1 << bit % 8
        file.paths[0].write_bytes(damaged)
        found = opened(folders[:2]).read()
        assert found in ([(["0a", "1b"], 70080)] * count for count in (1, 2)), bit


@pytest.mark.parametrize("harm", [lambda path: path.write_text(""), lambda path: path.unlink()])
def test_a_scrub_repairs_a_mirror_unless_its_directory_is_lost(folders, harm):
    file = opened(folders)
    file.write(CONTENT)
    for path in file.paths[1:]:
        harm(path)
    assert [file.scrub(lost=folders[2:]), file.scrub(), file.scrub()] == [1, 1, 0]
    assert len(opened(folders).read()) == 3


def test_damage_in_all_mirrors_is_an_error_and_no_empty_file(folders):
    assert opened(folders).read() == []
    (folders[1] / FORMAT.name).write_text("{}")
    with pytest.raises(StorageFormatError, match=r"b/list\.json is damaged"):
        opened(folders).read()


def test_a_mirror_of_a_newer_release_is_refused_beside_sound_ones(folders):
    opened(folders).write(CONTENT)
    opened(folders[:1], FORMAT._replace(version=4)).write(CONTENT)
    with pytest.raises(StorageFormatError, match="newer release"):
        opened(folders).read()


def test_a_failed_mirror_is_a_condition_until_a_retry_succeeds(folders):
    files = MirroredFiles()
    files.each.append(file := opened(folders))
    file.paths[1].mkdir()
    assert file.write(CONTENT)
    assert "b/list.json cannot be written" in files.causes()["mirror_missing"]
    file.paths[1].rmdir()
    file.retry()
    assert (files.causes(), len(opened(folders).read())) == ({}, 3)


def test_a_rebuilt_directory_gets_later_writes_too(folders):
    file = opened(folders[:1])
    file.write(CONTENT)
    file.add_folder(folders[1])
    assert opened(folders[1:]).read() == [(["0a", "1b"], 70080)]
    file.write({"ids": [], "count": 1})
    assert opened(folders[1:]).read() == [([], 1)]
