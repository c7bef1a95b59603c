"""A commit of the hub names a download only while that has the published weights."""

import shutil
import time
from types import SimpleNamespace

import pytest

from host_driver.integrations import file_digests, folder_name
from host_driver.integrations.folder_name import FolderName, note_before_load
from host_driver.integrations.vllm.keys.model_identity import folder_name_of
from tests.support.engines.hub_cache import download
from tests.support.waiting import wait_until

COMMIT = "1" * 40


@pytest.fixture(autouse=True)
def _own_history(tmp_path, monkeypatch):
    monkeypatch.setenv("KVLANE_CACHE_DIR", str(tmp_path / "history"))
    monkeypatch.setattr(folder_name, "_notes", {})


def value_of(name):
    wait_until(lambda: name.value is not None)
    return name.value


def name_after_start(weights, meanwhile=lambda: None):
    began_ns = time.time_ns()
    note_before_load([], began_ns, [weights.parent])
    meanwhile()
    return value_of(FolderName([], began_ns, [weights.parent]))


def overwrite(weights):
    weights.write_bytes(b"retrained")


def replace(weights):
    weights.unlink()
    overwrite(weights)


def link_to_another_commit(weights):
    other = download(weights.parents[3], "2" * 40, b"retrained")
    weights.unlink()
    weights.symlink_to(other.readlink())


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("change", [overwrite, replace, link_to_another_commit])
def test_other_weights_in_a_snapshot_are_named_by_their_bytes(tmp_path, change, is_large):
    hosts = [download(tmp_path / host, COMMIT, b"published", is_large=is_large) for host in "ab"]
    assert name_after_start(hosts[0]) == b""
    for weights in hosts:
        change(weights)
    assert name_after_start(hosts[0]) == name_after_start(hosts[1]) != b""


def test_a_cache_that_was_copied_without_links_is_named_by_its_bytes(tmp_path):
    weights = download(tmp_path / "linked", COMMIT, b"published")
    shutil.copytree(tmp_path / "linked", tmp_path / "copy")
    weights = tmp_path / "copy" / weights.relative_to(tmp_path / "linked")
    before = name_after_start(weights)
    overwrite(weights)
    assert name_after_start(weights) != before


def test_a_first_start_shares_what_it_downloads(tmp_path):
    weights = tmp_path / "models--a--model" / "snapshots" / COMMIT / "model.safetensors"
    assert name_after_start(weights, lambda: download(tmp_path, COMMIT, b"published")) == b""


def test_weights_that_are_restored_during_a_start_are_not_the_published_ones(tmp_path):
    overwrite(weights := download(tmp_path, COMMIT, b"published"))
    assert name_after_start(weights, lambda: weights.write_bytes(b"published")) != b""


def test_a_blob_is_read_once(tmp_path, monkeypatch):
    weights = download(tmp_path, COMMIT, b"published")
    monkeypatch.setattr(file_digests, "has_reliable_times", lambda _: True)
    assert name_after_start(weights) == b""
    monkeypatch.setattr(file_digests, "hash_file", lambda _: "read again")
    assert name_after_start(weights) == b""


def test_vllms_download_dir_is_checked(tmp_path):
    weights = download(tmp_path, COMMIT, b"published")
    engine = SimpleNamespace(
        model_config=SimpleNamespace(model="a/model", revision=SimpleNamespace(resolved=COMMIT)),
        load_config=SimpleNamespace(download_dir=str(tmp_path)),
    )
    assert value_of(folder_name_of(engine, "")) == b""
    overwrite(weights)
    assert value_of(folder_name_of(engine, "")) != b""
    assert value_of(folder_name_of(engine, "named")) == b""
