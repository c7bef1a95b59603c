"""A key file's mirror stands in for it, and keeps no key that was destroyed."""

import json
import shutil

import pytest

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory
from kvlane.errors import CodecError, ConfigError
from tests.support.offload.pipelines import BLOCK, KeyPlace, decoded, encoded

PLAIN = BLOCK.tobytes()
either = pytest.mark.parametrize("which", [0, 1], ids=["file", "mirror"])


class Keys(KeyPlace):
    """The tenant a has one block."""

    def __init__(self, folder):
        super().__init__(folder)
        self.running = self.start()
        self.frame = encoded(self.running)
        self.opened = KeyDirectory(OffloadConfig(**self.settings))
        self.file = self.opened.file_of("a")
        self.mirrors = self.directory / "mirror"
        self.both = self.file, self.mirrors / self.file.name

    def are_equal(self):
        return self.both[0].read_bytes() == self.both[1].read_bytes()

    def change(self, *words: str) -> None:
        """Run a command; ``destroy`` exits with 1, because it reaches no agent."""
        self.run(*words, exit_code=int(words[0] == "destroy"))

    def as_an_earlier_release(self, *words):
        """Run a command that writes neither checksum nor mirror."""
        before = {path: path.read_bytes() for path in self.mirrors.iterdir()}
        self.change(*words)
        for path, content in before.items():
            path.write_bytes(content)
            saved = json.loads((file := self.directory / path.name).read_text())
            del saved["serial"], saved["sha256"]
            file.write_text(json.dumps(saved))


@pytest.fixture
def keys(tmp_path):
    return Keys(tmp_path)


@pytest.mark.hard
@pytest.mark.slow
@either
def test_any_flipped_bit_is_found_and_changes_no_key(keys, which):
    keys.destroy("a")
    keys.run("rotate", "a")
    keys.run("rotate-master", "--keep-old")
    path, expected = keys.both[which], keys.opened.read("a")
    sound = path.read_bytes()
    for at in range(len(sound.rstrip())):
        path.write_bytes(sound[:at] + bytes([sound[at] ^ 1 << at % 8]) + sound[at + 1 :])
        reader = KeyDirectory(keys.opened.config)
        assert reader.read("a") == expected
        assert reader.destroyed_ids() == {*expected.destroyed}
        assert reader.files.is_behind


@pytest.mark.slow
@either
@pytest.mark.parametrize("content", [b"", b"[]", None])
@pytest.mark.parametrize("repair", ["start", "scrub", "init"])
def test_a_lost_file_is_written_again(keys, which, content, repair):
    keys.both[which].unlink()
    if content is not None:
        keys.both[which].write_bytes(content)
    assert decoded(keys.running, keys.frame) == PLAIN
    if repair == "scrub":
        assert [keys.opened.files.scrub() for _ in range(2)] == [1, 0]
    elif repair == "init":
        keys.run("init")
    else:
        keys.start(tenant="b")
    assert keys.are_equal()
    assert decoded(keys.start(), keys.frame) == PLAIN


@pytest.mark.hard
@pytest.mark.slow
@either
@pytest.mark.parametrize("command", ["rotate a", "rotate-master", "destroy a --yes"])
def test_a_write_that_the_disk_has_dropped_undoes_no_command(keys, which, command):
    stale = keys.both[which].read_bytes()
    keys.change(*command.split())
    expected = keys.opened.read("a")
    keys.both[which].write_bytes(stale)
    keys.start("")
    assert keys.are_equal()
    assert keys.opened.read("a") == expected


@pytest.mark.parametrize("command", ["rotate a", "rotate-master", "destroy a --yes"])
def test_the_mirror_follows_a_command_of_an_earlier_release(keys, command):
    keys.as_an_earlier_release(*command.split())
    written = json.loads(keys.file.read_text())
    keys.start("")
    assert json.loads(keys.both[1].read_text()).items() > written.items()


def test_a_damaged_file_without_a_checksum_does_not_replace_its_mirror(keys):
    keys.as_an_earlier_release("rotate-master", "--keep-old")
    saved, sound = json.loads(keys.file.read_text()), keys.both[1].read_bytes()
    saved["keys"][0]["id"] = saved["keys"][0]["id"][::-1]
    keys.file.write_text(json.dumps(saved))
    keys.opened.files.scrub()
    assert "is not repaired" in keys.opened.files.failures()[0]
    assert keys.both[1].read_bytes() == sound


def test_a_file_of_a_newer_release_is_refused_and_kept(keys):
    MirroredFile(FileFormat(keys.file.name, 3, 1), [str(keys.directory)], dict).write({})
    newer = keys.file.read_bytes()
    with pytest.raises(ConfigError, match="newer release"):
        keys.start()
    keys.opened.files.scrub()
    assert keys.file.read_bytes() == newer


def test_destroy_and_rotate_master_leave_no_old_key_in_any_file(keys):
    for words in ("rotate-master", "destroy a --yes"):
        ((wrapped,),) = keys.opened.read("a").wrapped.values()
        keys.change(*words.split())
        assert not any(wrapped.hex() in p.read_text() for p in keys.directory.rglob("*.json*"))
    keys.file.unlink()
    with pytest.raises(CodecError, match="destroyed"):
        decoded(keys.start(""), keys.frame)


def test_an_absent_mirror_stops_no_new_tenant_but_fails_destroy_and_rotate_master(keys, tmp_path):
    away = keys.mirrors.rename(tmp_path / "away")
    keys.mirrors.touch()  # a file refuses every write below it
    frame, master = encoded(keys.start(tenant="b")), keys.master.read_text()
    keys.opened.files.scrub()
    assert "cannot be written" in keys.opened.files.failures()[0]
    for words in ("rotate-master", "destroy a --yes"):
        assert "may keep old keys" in keys.run(*words.split(), exit_code=2)
    assert master in keys.master.read_text()
    keys.mirrors.unlink()
    away.rename(keys.mirrors)
    keys.opened.files.retry()
    assert not keys.opened.files.is_behind
    assert keys.are_equal()
    assert not keys.opened.read("a").wrapped
    assert decoded(keys.start("", "b"), frame) == PLAIN


def test_a_mirror_on_another_disk_brings_a_lost_directory_back(keys, tmp_path):
    elsewhere = keys.mirrors.rename(tmp_path / "other disk")
    shutil.rmtree(keys.directory)
    keys.directory.mkdir()
    elsewhere.rename(keys.mirrors)
    assert decoded(keys.start(""), keys.frame) == PLAIN
    assert keys.are_equal()


def test_a_mirror_behind_a_symbolic_link_is_neither_read_nor_written(keys, tmp_path):
    elsewhere = keys.mirrors.rename(tmp_path / "shared")
    keys.mirrors.symlink_to(elsewhere)
    before = keys.both[1].read_bytes()
    assert "symbolic link" in keys.run("destroy", "a", "--yes", exit_code=2)
    assert keys.both[1].read_bytes() == before
    keys.file.unlink()
    assert not keys.opened.read("a").wrapped
