"""The files of a model that were edited since its download."""

import subprocess

import pytest

from host_driver.integrations.downloads import edited_files, has_replaced_weights

FILES = ("config.json", "preprocessor_config.json", "modeling_own.py", "tokenizer_config.json")


def git_hash(text):
    done = subprocess.run(
        ["git", "hash-object", "--stdin"], input=text, text=True, capture_output=True, check=True
    )
    return done.stdout.strip()


def snapshot(root):
    """The hub's cache."""
    (folder := root / "snapshots" / ("1" * 40)).mkdir(parents=True)
    (root / "blobs").mkdir()
    for name in FILES:
        (root / "blobs" / git_hash(name)).write_text(name)
        (folder / name).symlink_to(f"../../blobs/{git_hash(name)}")
    return folder


def local_dir(root):
    """The folder of ``hf download --local-dir``."""
    (records := root / ".cache/huggingface/download").mkdir(parents=True)
    for name in FILES:
        (root / name).write_text(name)
        (records / f"{name}.metadata").write_text(f"{'1' * 40}\n{git_hash(name)}\n1700000000.0\n")
    return root


def write_in_place(path, text):
    path.write_text(text)


def replace(path, text):
    path.unlink()
    path.write_text(text)


@pytest.mark.slow
@pytest.mark.parametrize("download", [snapshot, local_dir])
@pytest.mark.parametrize("edit", [write_in_place, replace])
@pytest.mark.parametrize("name", FILES[:3])
def test_each_edit_of_a_download_has_its_own_hash(tmp_path, download, edit, name):
    folder, hashes = download(tmp_path), set()
    edit(folder / "tokenizer_config.json", "another chat template")
    assert edited_files(folder) == {}
    for text in ("one", "two"):
        edit(folder / name, text)
        assert list(edited_files(folder)) == [name]
        hashes.add(edited_files(folder)[name])
    assert len(hashes) == 2


@pytest.mark.parametrize("record", [b"", b"commit", b"commit\nW/tag\n", b"\xff\xfe"])
def test_a_file_without_a_usable_record_counts_as_unedited(tmp_path, record):
    folder = local_dir(tmp_path)
    (folder / ".cache/huggingface/download/config.json.metadata").write_bytes(record)
    (folder / "config.json").write_text("edited")
    assert edited_files(folder) == edited_files(tmp_path / "absent") == {}


def test_weights_that_replace_those_of_a_snapshot_are_found(tmp_path):
    folder = snapshot(tmp_path)
    (tmp_path / "blobs" / ("a" * 64)).write_text("published")
    (folder / "model.safetensors").symlink_to(f"../../blobs/{'a' * 64}")
    assert not has_replaced_weights(folder)
    replace(folder / "model.safetensors", "own")
    assert has_replaced_weights(folder)
