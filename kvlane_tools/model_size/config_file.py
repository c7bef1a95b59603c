"""Finds and parses a model's configuration: in a file, a folder, or by the model's name."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from kvlane.base.text.saved_files import STANDARD_INPUT, UnreadableFileError, read_text
from kvlane.errors import ConfigError
from kvlane_tools.model_size import hub

MAX_CONFIG_BYTES = 32 << 20
"""Quantised models list their tensors in the file, which then has several MiB."""
_CONFIG = "config.json"
_QUANTISATION = "hf_quant_config.json"
"""Older checkpoints of ModelOpt have this file in place of the field ``quantization_config``."""


def read_config(model: str) -> dict[str, Any]:
    """Return a model's fields, or raise ``ConfigError``."""
    path = Path(model)
    if path == STANDARD_INPUT or os.path.lexists(model) or not hub.is_name(model):
        return _saved_config(path / _CONFIG if os.path.isdir(path) else path)
    if cached := hub.cached_config(model):
        return _saved_config(cached)
    with TemporaryDirectory() as folder:
        hub.download(model, _CONFIG, Path(folder), MAX_CONFIG_BYTES)
        with suppress(hub.AbsentFileError):
            hub.download(model, _QUANTISATION, Path(folder), MAX_CONFIG_BYTES)
        return _saved_config(Path(folder, _CONFIG))


def _saved_config(path: Path) -> dict[str, Any]:
    config = _parsed(path, "give a model's name, its folder or its config.json")
    if config.get("quantization_config") is not None or not _has_quantisation_file(path):
        return config
    try:
        quantisation = _parsed(path.with_name(_QUANTISATION), "download it again")
    except ConfigError as error:
        raise ConfigError(f"{_QUANTISATION}: {error}") from error
    return config | {"quantization_config": quantisation}


def _has_quantisation_file(path: Path) -> bool:
    """A file of another name is no part of a checkpoint, so its neighbours say nothing of it."""
    return path.name == _CONFIG and os.path.lexists(path.with_name(_QUANTISATION))


def _parsed(path: Path, remedy: str) -> dict[str, Any]:
    try:
        fields = json.loads(read_text(path, MAX_CONFIG_BYTES))
    except OSError as error:
        raise ConfigError(
            f"cannot read {error.filename or 'it'}: {error.strerror}; {remedy}"
        ) from error
    except UnreadableFileError as error:
        raise ConfigError(str(error)) from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"not JSON ({error}); {remedy}") from error
    if not isinstance(fields, dict):
        raise ConfigError(f"not a JSON object; {remedy}")
    return fields
