"""Finds and parses a model's configuration: in a file, a folder, or by the model's name."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from kvlane.base.text.saved_files import STANDARD_INPUT, UnreadableFileError, read_text
from kvlane.errors import ConfigError
from kvlane_tools.model_size import hub

MAX_CONFIG_BYTES = 8 << 20
"""Quantised models list their tensors in the file, which then has up to a few MiB."""
_CONFIG = "config.json"
_QUANTISATION = "hf_quant_config.json"
"""Older checkpoints of ModelOpt have this file in place of the field ``quantization_config``."""


def read_config(model: str, variables: Mapping[str, str]) -> dict[str, Any]:
    """Return a model's fields, or raise ``ConfigError``. ``variables`` are the environment's."""
    path: Path | None = Path(model)
    if path != STANDARD_INPUT and not os.path.lexists(model) and hub.is_name(model):
        path = hub.cached_config(model, variables)
    if path is not None and os.path.isdir(path):
        path /= _CONFIG

    def content_of(file: str) -> str | bytes:
        if path is None:
            return hub.fetch_file(model, file, variables, MAX_CONFIG_BYTES + 1)
        return read_text(path if file == _CONFIG else path.with_name(file), MAX_CONFIG_BYTES)

    remedy = "give a model's name, its folder or its config.json"
    config = _parsed(partial(content_of, _CONFIG), remedy)
    if config.get("quantization_config") is not None or not _may_have_quantisation(path):
        return config
    try:
        quantisation = _parsed(partial(content_of, _QUANTISATION), "download it again")
    except hub.AbsentFileError:
        return config
    except ConfigError as error:
        raise ConfigError(f"{_QUANTISATION}: {error}") from error
    return config | {"quantization_config": quantisation}


def _may_have_quantisation(path: Path | None) -> bool:
    """A file of another name is no part of a checkpoint, so its neighbours say nothing of it."""
    return path is None or (path.name == _CONFIG and os.path.lexists(path.with_name(_QUANTISATION)))


def _parsed(read: Callable[[], str | bytes], remedy: str) -> dict[str, Any]:
    try:
        if len(content := read()) > MAX_CONFIG_BYTES:
            raise ConfigError(f"longer than {MAX_CONFIG_BYTES >> 20} MiB; {remedy}")
        fields = json.loads(content)
    except ConfigError:
        raise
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
