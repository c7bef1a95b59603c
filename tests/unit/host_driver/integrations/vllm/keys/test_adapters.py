"""The LoRA adapters whose blocks engines share."""

import shutil
import sys
from types import SimpleNamespace

import pytest

from host_driver.integrations.vllm.keys.adapters import AdapterSuffixes


def loaded(path, number=1, **fields):
    fields = {"load_inplace": False} | fields
    return SimpleNamespace(lora_path=str(path), lora_int_id=number, **fields)


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "adapter_model.safetensors").write_text("weights")
    (tmp_path / "adapter_config.json").write_text("{}")
    return tmp_path


def test_equal_files_are_shared_by_all_loads_and_engines(folder):
    engine = AdapterSuffixes()
    first = engine.of(loaded(folder))
    (folder / "adapter_config.json").touch()
    assert first == engine.of(loaded(folder, 2)) == AdapterSuffixes().of(loaded(folder, 3))


def test_changed_files_are_not_shared_because_the_engine_may_save_former_blocks(folder):
    engine = AdapterSuffixes()
    first = engine.of(loaded(folder))
    (folder / "adapter_config.json").write_text('{"lora_alpha": 32}')
    assert len({first, engine.of(loaded(folder, 2)), AdapterSuffixes().of(loaded(folder))}) == 3


def test_an_adapter_that_the_workers_may_reload_unseen_is_not_cached(folder):
    engine = AdapterSuffixes()
    engine.of(loaded(folder))
    (folder / "adapter_model.safetensors").write_text("other weights")
    assert not engine.is_unchanged(loaded(folder), engine.of(loaded(folder)))


def test_an_adapter_without_files_is_not_cached(tmp_path, caplog):
    engine = AdapterSuffixes()
    assert not engine.is_unchanged(loaded(tmp_path), engine.of(loaded(tmp_path)))
    assert caplog.text.count("cannot be read") == 1


@pytest.mark.parametrize("path", ["~", "owner/adapter"])
def test_files_are_found_at_home_and_among_downloads(folder, path, monkeypatch):
    downloads = {("owner/adapter", "adapter_config.json"): str(folder / "adapter_config.json")}
    hub = SimpleNamespace(try_to_load_from_cache=lambda *asked, revision: downloads.get(asked))
    monkeypatch.setitem(sys.modules, "huggingface_hub", hub)
    monkeypatch.setenv("HOME", str(folder))
    assert AdapterSuffixes().of(loaded(path)) == AdapterSuffixes().of(loaded(folder))


@pytest.fixture
def other(folder, tmp_path_factory):
    copy = shutil.copytree(folder, tmp_path_factory.mktemp("other"), dirs_exist_ok=True)
    (copy / "adapter_model.safetensors").write_text("other weights")
    return copy


def test_an_adapter_with_the_id_of_another_is_not_cached(folder, other, caplog):
    engine = AdapterSuffixes()
    suffixes = [engine.of(loaded(path)) for path in (folder, other, folder)]
    assert not engine.is_unchanged(loaded(folder), suffixes[-1])
    assert len({*suffixes, AdapterSuffixes().of(loaded(other))}) == 4
    assert caplog.text.count("has the id of") == 1


def test_an_adapter_that_replaces_another_in_place_is_shared(folder, other):
    engine = AdapterSuffixes()
    first = engine.of(loaded(folder))
    assert engine.of(loaded(other, load_inplace=True)) == AdapterSuffixes().of(loaded(other))
    assert engine.of(loaded(folder)) != first, "the workers have the other's weights"


@pytest.mark.parametrize("is_loaded_ahead", [False, True])
def test_a_running_request_notices_other_files_and_another_adapter_of_its_id(
    folder, other, is_loaded_ahead
):
    for change in (
        lambda engine: engine.of(loaded(other, load_inplace=True)),
        lambda engine: engine.note_load(loaded(other, load_inplace=True)),
        lambda _: (folder / "adapter_config.json").write_text('{"lora_alpha": 32}'),
    ):
        engine = AdapterSuffixes()
        if is_loaded_ahead:
            engine.note_load(loaded(folder))
        suffix = engine.of(loaded(folder))
        assert suffix == AdapterSuffixes().of(loaded(folder))
        assert engine.is_unchanged(loaded(folder), suffix)
        change(engine)
        assert not engine.is_unchanged(loaded(folder), suffix)


def test_the_form_of_an_adapters_experts_is_in_its_suffix(folder):
    fused = loaded(folder, is_3d_lora_weight=True)
    assert AdapterSuffixes().of(fused) != AdapterSuffixes().of(loaded(folder))
