"""A model's folder is named by all its bytes, and only by those that the engine has loaded."""

import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from pathlib import Path

import numpy as np
import pytest

from host_driver.integrations import file_digests, file_history, folder_name, write_watch
from host_driver.integrations.file_digests import hash_file
from host_driver.integrations.folder_name import FolderName, note_before_load
from tests.support.waiting import PATIENCE_S, wait_until

WEIGHTS = "model.safetensors"


@pytest.fixture(autouse=True)
def cache(tmp_path_factory, monkeypatch):
    root = tmp_path_factory.mktemp("home") / "cache"
    monkeypatch.setenv("KVLANE_CACHE_DIR", str(root))
    monkeypatch.setattr(tempfile, "tempdir", str(root.parent))
    monkeypatch.setattr(folder_name, "_notes", {})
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
def start(folder, monkeypatch):
    """Begins a start after a history, and returns its time. Nothing is hashed before the load."""
    monkeypatch.setattr(folder_name, "_hash_ahead", lambda *_: None)

    def after(history):
        if "hashed" in history:
            name_of(folder)
        if "remote" in history:
            monkeypatch.setattr(write_watch, "_LOCAL_FILE_SYSTEMS", ())
        began_ns = begin()
        if "noted" in history:
            note_before_load([folder], began_ns)
        return began_ns

    return after


def chmod(folder):
    for path in (folder, folder / WEIGHTS):
        path.chmod(0o770)


def chown(folder):
    for path in (folder, folder / WEIGHTS):
        os.chown(path, -1, os.getegid())


def touch(folder):
    for path in (folder, folder / WEIGHTS):
        os.utime(path)


def run_touch(folder):
    """The command opens the file for writing."""
    subprocess.run(["touch", folder / WEIGHTS], check=True)


def add_hard_link(folder):
    link = Path(tempfile.mkdtemp(), WEIGHTS)
    link.hardlink_to(folder / WEIGHTS)
    return link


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


def write_through_hard_link(folder):
    write_and_restore_times(add_hard_link(folder).parent)


def write_through_open_mapping(folder):
    mapping = np.memmap(folder / WEIGHTS)
    mapping[0] += 1
    os.utime(folder / WEIGHTS, (0, 0))
    return mapping


def write_through_closed_mapping(folder):
    write_through_open_mapping(folder)


def truncate_and_extend(folder):
    for size_bytes in (0, len("old")):
        os.truncate(folder / WEIGHTS, size_bytes)
    os.utime(folder / WEIGHTS, (0, 0))


def remove_file(folder):
    (folder / WEIGHTS).unlink()


def create_again(folder):
    """The new file may get the former one's inode."""
    remove_file(folder)
    write_and_restore_times(folder)


def remove(folder):
    shutil.rmtree(folder.resolve())


WITH_DIGEST = ("hashed and noted", "remote, hashed and noted")
WITH_PROOF = ("noted", *WITH_DIGEST)
HISTORIES = ("unseen", "hashed", "remote and noted", *WITH_PROOF)
REPLACEMENTS = (write, rename_file, swap_folders, swap_link)
HIDDEN_WRITES = (
    copy_with_times,
    write_and_restore_times,
    write_through_hard_link,
    write_through_open_mapping,
    write_through_closed_mapping,
    truncate_and_extend,
    create_again,
)
HARMLESS = [
    *product(HISTORIES, [add_notes]),
    *product(WITH_PROOF, [chmod, chown, touch, add_hard_link, chmod_among_new_files]),
    *product(WITH_DIGEST, [run_touch]),
]
HARMFUL = [
    *product(HISTORIES, [*REPLACEMENTS, *HIDDEN_WRITES, remove]),
    ("noted", remove_file),
    ("remote and noted", chmod),  # which is all that this host sees of another's hidden write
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


@pytest.mark.parametrize("change", [*REPLACEMENTS, *HIDDEN_WRITES])
def test_a_change_between_starts_gives_the_name_of_the_new_bytes(folder, change):
    old = name_of(folder)
    change(folder)
    assert old != name_of(folder) == name_of_copy(folder)


@pytest.mark.parametrize(("history", "change"), HARMLESS)
@pytest.mark.parametrize("is_repeated", [False, True], ids=["in the load", "in each read too"])
def test_changed_metadata_keeps_the_name(folder, start, monkeypatch, history, change, is_repeated):
    expected = name_of_copy(folder)
    began_ns = start(history)
    change(folder)
    if is_repeated:
        before_each_read(monkeypatch, lambda _: change(folder))
    assert name_of(folder, began_ns) == expected


@pytest.mark.parametrize(("history", "change"), HARMFUL)
def test_bytes_that_change_in_the_load_get_a_random_name(folder, start, caplog, history, change):
    began_ns = start(history)
    _kept_open = change(folder)
    assert name_of(folder, began_ns) != name_of(folder, began_ns)
    assert "shares no blocks; restart it" in caplog.text


@pytest.mark.parametrize("change", REPLACEMENTS)
def test_bytes_that_change_in_the_hashing_get_a_random_name(folder, monkeypatch, change):
    old = name_of_copy(folder)
    changes = [change]
    before_each_read(monkeypatch, lambda _: changes and changes.pop()(folder))
    assert name_of(folder, begin()) not in (old, name_of(folder))


@pytest.mark.parametrize("history", ["unseen", "noted"])
def test_a_rollback_in_the_load_does_not_get_the_former_name(folder, start, history):
    former = name_of(folder)
    write(folder)
    began_ns = start(history)
    (folder / WEIGHTS).write_text("old")
    os.utime(folder / WEIGHTS, (0, 0))
    assert name_of(folder, began_ns) != former


def test_a_touch_keeps_the_name_once_the_first_start_has_hashed_ahead(folder):
    began_ns = begin()
    note_before_load([folder], began_ns)
    wait_until(lambda: file_history.records_of(folder / WEIGHTS))
    run_touch(folder)
    assert name_of(folder, began_ns) == name_of_copy(folder)


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("change", [chmod, write_and_restore_times])
def test_a_note_serves_each_forked_worker(folder, start, change):
    began_ns = start("noted")
    change(folder)
    note_before_load([folder], began_ns)
    for _ in range(2):
        with multiprocessing.get_context("fork").Pool(1) as worker:
            name = worker.apply(name_of, (folder, began_ns))
        assert (name == name_of_copy(folder)) == (change is chmod)


@pytest.mark.parametrize("content", ["old", "new"])
def test_a_spawned_worker_notices_code_that_changed_before_its_note(folder, start, content):
    (folder / "modeling.py").write_text("old")
    began_ns = start("hashed and noted")
    (folder / "modeling.py").write_text(content)
    folder_name._notes.clear()
    note_before_load([folder], began_ns)
    assert (name_of(folder, began_ns) == name_of_copy(folder)) == (content == "old")


def test_a_write_that_sets_no_time_gets_a_random_name():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as name:
        folder = Path(name)
        write(folder)
        began_ns = begin()
        note_before_load([folder], began_ns)
        wait_until(lambda: file_history.records_of(folder / WEIGHTS))
        np.memmap(folder / WEIGHTS)[0] += 1
        assert name_of(folder, began_ns) != name_of(folder, began_ns)


@pytest.mark.slow
def test_the_plugins_import_no_numba():
    """vLLM's CPU workers fail if it is imported before they start."""
    modules = ("sglang_plugin", "vllm.plugin", "vllm.keys.model_identity")
    imports = ", ".join(f"host_driver.integrations.{module}" for module in modules)
    program = f"import sys, {imports}; assert 'llvmlite' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_former_record_without_a_digest_names_nothing(folder):
    stamp = file_history.Stamp.of(folder / WEIGHTS)
    file_history.add_record(folder / WEIGHTS, file_history.Record(time.time_ns(), stamp, ""))
    assert name_of(folder) == name_of_copy(folder)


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
        file_history.add_record(folder / WEIGHTS, file_history.Record(time.time_ns(), stamp, "0"))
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
