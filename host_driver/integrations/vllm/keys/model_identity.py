"""Names the model of a vLLM engine and its weights, for the connector and the tier."""

from __future__ import annotations

import json
import re
import time
from hashlib import blake2b
from pathlib import Path
from typing import Any

from host_driver.integrations.downloads import (
    CONFIG_FILE,
    edited_files,
    has_replaced_weights,
    model_folder,
    snapshot_in,
)
from host_driver.integrations.folder_name import (
    BY_FILES,
    FolderName,
    note_before_load,
    record_shaping_files,
    sample_of,
)
from host_driver.integrations.naming import weight_files
from host_driver.integrations.vllm.keys.keyed_settings import (
    KEYED_OF_DRAFT,
    unusual_loading,
    unusual_settings,
)
from kvlane.errors import ConfigError

_IGNORED_FIELDS = ("_name_or_path", "transformers_version")
"""Configuration fields that do not identify the model."""
_BY_LONGEST_PROMPT = '"longrope"'
"""A position encoding whose factors vLLM selects by ``--max-model-len``."""
_WITHOUT_CACHE = ("medusa", "mlp_speculator", "ngram", "ngram_gpu", "suffix")
"""Speculative methods that keep no KV."""
_OTHER_SOURCES = ("ipc_cache", "modelexpress", "npcache", "tensorizer")
"""Load formats that take the weights from elsewhere than the model's files."""
_SNAPSHOT = re.compile(r"/models--(?P<name>[^/]+)/snapshots/(?P<commit>[0-9a-f]{40})/?$")
"""A download of the hub. With ``HF_HUB_OFFLINE``, vLLM puts its path in place of the name."""


def name_of(model: Any, named: str = "") -> str:
    """Return the name of a ``ModelConfig``'s model, which is the same on all hosts.

    A download whose weights are ``named`` has the name of its commit. A local model has that of
    its type, because its files tell it apart. Without files of weights, only the served name does.
    """
    if snapshot := _SNAPSHOT.search(model.model):
        return snapshot["commit"] if named else snapshot["name"].replace("--", "/")
    if _version_of(model) == BY_FILES:
        return str(getattr(model.hf_config, "model_type", "") or BY_FILES)
    if not Path(model.model).exists():
        return str(model.model)
    served = getattr(model, "served_model_name", None)
    return Path(model.model).name if served in (None, model.model) else str(served)


def weights_of(model: Any, named: str, option: str) -> str:
    """Return ``named``, or else a version of the weights; ``option`` is where users name one."""
    version = _version_of(model)
    if version == BY_FILES:
        return f"{named or version} {sample_of(Path(model.model))}"
    if named or version:
        return named or version
    raise _unknown_version(f"of {model.model}", option)


def _unknown_version(origin: str, option: str) -> ConfigError:
    return ConfigError(
        f"cannot determine the version of the weights {origin}; give one as "
        f'"weights_version" in {option}'
    )


def folder_name_of(engine: Any, named: str) -> FolderName:
    """Begin to name the local folders of an engine that has loaded its weights."""
    return FolderName(_hashed_folders(engine), _began_ns(engine), _downloads(engine, named))


def note_folders(engine: Any, named: str, *, is_front_end: bool) -> None:
    """Note the local files of an engine before their load. A front end reads no weights."""
    folders, began_ns = _hashed_folders(engine), _began_ns(engine)
    if is_front_end:
        record_shaping_files(folders, began_ns)
    else:
        note_before_load(folders, began_ns, _downloads(engine, named))


def _began_ns(engine: Any) -> int:
    # vLLM's id of an engine begins with the time at which it was configured.
    began = re.match(r"[0-9]{19}", getattr(engine, "instance_id", ""))
    return int(began[0]) if began else time.time_ns()


def _hashed_folders(engine: Any) -> list[Path]:
    """Return the folders of the model and its draft that no commit names.

    The user's version names none: two models may have the same.
    """
    return [
        _folder_of(model)
        for model in (engine.model_config, draft_of(engine))
        if model is not None
        if _version_of(model) == BY_FILES or has_replaced_weights(_folder_of(model))
    ]


def _downloads(engine: Any, named: str) -> list[Path]:
    """Return the snapshots whose commits name the weights of the model and its draft."""
    models = [None if named else engine.model_config, draft_of(engine)]
    cache = getattr(getattr(engine, "load_config", None), "download_dir", None)
    return [
        snapshot_in(cache, model.model, commit)
        if cache and not Path(model.model).exists()
        else _folder_of(model)
        for model in models
        if model is not None and (commit := commit_of(model))
    ]


def _folder_of(model: Any) -> Path:
    return model_folder(str(model.model), revision=commit_of(model) or None)


def configuration_of(model: Any) -> str:
    """Return the model's configuration, with its overrides, as a text."""
    configuration = _identifying(model.hf_config.to_dict())
    # vLLM's image hash covers the request's processor options, but not the engine's.
    images = getattr(getattr(model, "multimodal_config", None), "mm_processor_kwargs", None)
    told = json.dumps([configuration, images], sort_keys=True, default=str)
    return told + str(model.max_model_len) if depends_on_length(told) else told


def _identifying(configuration: dict[str, Any]) -> dict[str, Any]:
    """Leave out the ignored fields, also of inner configurations such as a draft's."""
    return {
        name: _identifying(value) if isinstance(value, dict) else value
        for name, value in configuration.items()
        if name not in _IGNORED_FIELDS
    }


def depends_on_length(configuration: str) -> bool:
    """Whether the positions of a model with this configuration follow ``--max-model-len``."""
    return _BY_LONGEST_PROMPT in configuration


def departures_of(engine: Any, named: str, option: str) -> dict[str, Any]:
    """Return all in which an engine departs from its model as the files describe it."""
    model, departures = engine.model_config, unusual_settings(engine)
    source = getattr(getattr(engine, "load_config", None), "load_format", None)
    if source in _OTHER_SOURCES and not named:
        raise _unknown_version(f"from {source}", option)
    revision = getattr(model, "revision", None)
    # vLLM makes the default revision a text too, and keeps the requested one beside it.
    if named and getattr(revision, "initial", revision):
        departures["revision"] = commit_of(model) or revision
    edits = edits_of(model)
    edits.pop(CONFIG_FILE, None)  # the callers describe the configuration
    if edits:
        departures["edits"] = edits
    if (draft := draft_of(engine)) is not None:
        speculation = engine.speculative_config
        departures["draft"] = [
            name_of(draft),
            _version_of(draft) or weights_of(draft, named, option),
            configuration_of(draft),
            [draft.dtype, draft.quantization, getattr(draft, "code_revision", None)],
            [getattr(speculation, name, None) for name in KEYED_OF_DRAFT],
            unusual_loading(getattr(speculation, "draft_load_config", None), draft),
        ]
    return departures


def edits_of(model: Any) -> dict[str, str]:
    """Hash the files of a downloaded model that were edited since."""
    return edited_files(_folder_of(model))


def draft_of(engine: Any) -> Any:
    """Return the ``ModelConfig`` of a draft model that has layers in the cache, or None."""
    speculation = getattr(engine, "speculative_config", None)
    draft = getattr(speculation, "draft_model_config", None)
    return None if getattr(speculation, "method", None) in _WITHOUT_CACHE else draft


def digest_of(text: str, departures: dict[str, Any]) -> str:
    """Hash a description. Without departures the digest is that of the text alone."""
    if departures:
        text += json.dumps(departures, sort_keys=True, default=repr)
    return blake2b(text.encode(), digest_size=8).hexdigest()


def commit_of(model: Any) -> str:
    """Return the commit of a hub model, whose name may later mean other weights; or ""."""
    if snapshot := _SNAPSHOT.search(model.model):
        return snapshot["commit"]
    # Only older releases of transformers put the commit into the configuration.
    resolved = getattr(getattr(model, "revision", None), "resolved", None)
    return resolved or getattr(model.hf_config, "_commit_hash", None) or ""


def _version_of(model: Any) -> str:
    if _SNAPSHOT.search(model.model):
        return commit_of(model)
    return BY_FILES if weight_files(Path(model.model)) else commit_of(model)
