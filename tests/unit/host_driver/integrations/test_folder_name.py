"""A model's folder is named by all its bytes, and only by those that the engine has loaded."""

import os
import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

from host_driver.integrations import file_digests, file_history, folder_name
from host_driver.integrations.file_digests import hash_file
from host_driver.integrations.folder_name import FolderName, note_before_load
from tests.support.waiting import PATIENCE_S, wait_until

WEIGHTS = "model.safetensors"


@pytest.fixture(autouse=True)
def cache(tmp_path_factory, monkeypatch):
    root = tmp_path_factory.mktemp("home") / "cache"
    monkeypatch.setattr(file_history.kernel_cache, "wanted", lambda: root / "kernels")
    monkeypatch.setattr(tempfile, "tempdir", str(root.parent))
    monkeypatch.setenv(folder_name.NOTED_VARIABLE, "")
    return root


@pytest.fixture
def folder(tmp_path):
    """A link to the folder ``old``, beside ``new`` with other weights."""
    for second, name in enumerate(("old", "new")):
        (tmp_path / name).mkdir()
        (tmp_path / name / WEIGHTS).write_text(name)
        os.utime(tmp_path / name / WEIGHTS, (second, second))
    (tmp_path / "current").symlink_to("old")
    return tmp_path / "current"


@pytest.fixture
def reads(monkeypatch):
    """The files that were hashed, on a file system with reliable times."""
    paths = []
    before_each_read(monkeypatch, paths.append)
    monkeypatch.setattr(file_digests, "_UNTIMED_FILE_SYSTEMS", ())
    return paths


def before_each_read(monkeypatch, action):
    monkeypatch.setattr(file_digests, "hash_file", lambda path: (action(path), hash_file(path))[1])


def name_of(folder, began_ns=None):
    name = FolderName([folder], began_ns or time.time_ns())
    wait_until(lambda: name.value)
    return name.value


def name_of_copy(folder):
    return name_of(shutil.copytree(folder, Path(tempfile.mkdtemp()) / "copy"))


def begin():
    """Return the time of a start, once the file system's clock has passed it."""
    began_ns = time.time_ns()
    clock = Path(tempfile.gettempdir(), "clock")
    wait_until(lambda: clock.touch() or clock.stat().st_ctime_ns > began_ns)
    return began_ns


@pytest.fixture
def prepare(folder, monkeypatch):
    """Gives the folder its history before a start."""
    monkeypatch.setattr(folder_name, "_hash_ahead", lambda _: None)

    def give(history):
        if "hashed" in history:
            name_of(folder)
        if "noted" in history:
            note_before_load([folder])

    return give


def chmod(folder):
    for path in (folder, folder / WEIGHTS):
        path.chmod(0o770)


def chown(folder):
    for path in (folder, folder / WEIGHTS):
        os.chown(path, -1, os.getegid())


def touch(folder):
    for path in (folder, folder / WEIGHTS):
        os.utime(path)


def add_notes(folder):
    (folder / "notes.txt").touch()
    (folder.parent / "log").touch()


def chmod_among_new_files(folder):
    add_notes(folder)
    chmod(folder)


def write(folder):
    (folder / WEIGHTS).write_text("new")


def rename_file(folder):
    (folder.parent / "new" / WEIGHTS).rename(folder / WEIGHTS)


def swap_folders(folder):
    folder.with_name("old").rename(folder.with_name("former"))
    folder.with_name("new").rename(folder.with_name("old"))


def swap_link(folder):
    folder.unlink()
    folder.symlink_to("new")


def copy_with_times(folder):
    shutil.copy2(folder.parent / "new" / WEIGHTS, folder / WEIGHTS)


def write_and_restore_times(folder):
    write(folder)
    os.utime(folder / WEIGHTS, (0, 0))


def remove(folder):
    shutil.rmtree(folder.resolve())


NOTED = ("noted", "hashed and noted")
HISTORIES = ("unseen", "hashed", *NOTED)
REPLACEMENTS = (write, rename_file, swap_folders, swap_link)
HARMLESS = [
    *((history, add_notes) for history in HISTORIES),
    *((history, change) for history in NOTED for change in (chmod, chown, chmod_among_new_files)),
    ("hashed and noted", touch),
]
HARMFUL = [
    *((history, change) for history in HISTORIES for change in (*REPLACEMENTS, remove)),
    *((history, copy_with_times) for history in HISTORIES),
    *((history, write_and_restore_times) for history in HISTORIES if history != "noted"),
]


@pytest.mark.parametrize("root", [None, "/dev/shm"])
@pytest.mark.parametrize("file", [WEIGHTS, "config.json", "modeling.py", f"{WEIGHTS}.index.json"])
def test_one_changed_byte_changes_the_name(root, file, monkeypatch):
    monkeypatch.setattr(file_digests, "_READ_BYTES", 1 << 20)
    names = set()
    with tempfile.TemporaryDirectory(dir=root) as folder:
        Path(folder, file).write_bytes(bytes(3_000_000))
        for offset in (0, 1_234_567, -1):
            np.memmap(Path(folder, file))[offset] += 1
            names.add(name_of(Path(folder)))
    assert len(names) == 3


@pytest.mark.parametrize("change", [*REPLACEMENTS, copy_with_times, write_and_restore_times])
def test_a_change_between_starts_gives_the_name_of_the_new_bytes(folder, change):
    old = name_of(folder)
    change(folder)
    assert old != name_of(folder) == name_of_copy(folder)


@pytest.mark.parametrize(("history", "change"), HARMLESS)
@pytest.mark.parametrize("is_repeated", [False, True], ids=["in the load", "in each read too"])
def test_changed_metadata_keeps_the_name(
    folder, prepare, monkeypatch, history, change, is_repeated
):
    expected = name_of_copy(folder)
    prepare(history)
    began_ns = begin()
    change(folder)
    if is_repeated:
        before_each_read(monkeypatch, lambda _: change(folder))
    assert name_of(folder, began_ns) == expected


@pytest.mark.parametrize(("history", "change"), HARMFUL)
def test_bytes_that_change_in_the_load_get_a_random_name(folder, prepare, caplog, history, change):
    prepare(history)
    began_ns = begin()
    change(folder)
    assert name_of(folder, began_ns) != name_of(folder, began_ns)
    assert "shares no blocks; restart it" in caplog.text


@pytest.mark.parametrize("change", REPLACEMENTS)
def test_bytes_that_change_in_the_hashing_get_a_random_name(folder, monkeypatch, change):
    old = name_of_copy(folder)
    changes = [change]
    before_each_read(monkeypatch, lambda _: changes and changes.pop()(folder))
    assert name_of(folder, begin()) not in (old, name_of(folder))


@pytest.mark.parametrize("history", ["unseen", "noted"])
def test_a_rollback_in_the_load_does_not_get_the_former_name(folder, prepare, history):
    former = name_of(folder)
    write(folder)
    prepare(history)
    began_ns = begin()
    (folder / WEIGHTS).write_text("old")
    os.utime(folder / WEIGHTS, (0, 0))
    assert name_of(folder, began_ns) != former


def test_a_touch_keeps_the_name_once_the_first_start_has_hashed_ahead(folder):
    note_before_load([folder])
    wait_until(lambda: file_history.records_of(folder / WEIGHTS)[0].digest)
    began_ns = begin()
    touch(folder)
    assert name_of(folder, began_ns) == name_of_copy(folder)


@pytest.mark.parametrize("has_home", [True, False])
def test_eight_ranks_and_a_restart_hash_each_file_once(folder, cache, reads, has_home):
    if not has_home:
        cache.touch()
    for shard in range(15):
        (folder / f"{shard}.safetensors").write_text(str(shard))
    with ThreadPoolExecutor(8) as ranks:
        assert set(ranks.map(name_of, [folder] * 8)) == {name_of(folder)}
    assert sorted(reads) == sorted(folder.iterdir())


def test_files_are_hashed_again_without_a_private_writable_folder(folder, cache, reads):
    cache.touch()
    first = name_of(folder)
    (spare,) = cache.parent.glob("kvlane-digests-*")
    spare.chmod(0o777)
    assert name_of(folder) == first
    assert len(reads) == 2


@pytest.mark.parametrize("damage", [b"", b"\xff", b"7", b'[1, [2], "3"]'])
def test_a_damaged_record_keeps_the_name(folder, cache, damage):
    first = name_of(folder)
    (record,) = cache.rglob("*.json")
    record.write_bytes(damage)
    assert name_of(folder) == first


def test_the_history_of_a_file_is_bounded(folder, cache):
    stamp = file_history.Stamp.of(folder / WEIGHTS)
    for _ in range(2 * file_history.MAX_RECORDS):
        file_history.add_record(folder / WEIGHTS, file_history.Record(time.time_ns(), stamp))
    assert len(list(cache.rglob("*.json"))) == file_history.MAX_RECORDS


def test_the_file_of_a_frozen_rank_is_hashed_by_another(folder, monkeypatch):
    monkeypatch.setattr(file_digests, "_CLAIM_PATIENCE_S", 0)
    with file_history.claim(folder / WEIGHTS):
        assert name_of(folder) == name_of_copy(folder)


def test_a_start_goes_on_while_files_are_hashed(folder, monkeypatch):
    may_read = threading.Event()
    monkeypatch.setattr(folder_name, "_START_WAIT_S", 0)
    before_each_read(monkeypatch, lambda _: may_read.wait(PATIENCE_S))
    name = FolderName([folder], begin())
    assert name.value is None
    may_read.set()
    wait_until(lambda: name.value)
    assert name.value == name_of_copy(folder)
