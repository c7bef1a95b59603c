"""Finds and parses a model's ``config.json``: in a file, a folder, or by the model's name."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvlane.errors import ConfigError
from kvlane.text.saved_files import STANDARD_INPUT, UnreadableFileError, open_text
from kvlane_tools.model_size import hub

MAX_CONFIG_BYTES = 8 << 20
"""Quantised models list their tensors in the file, which then has up to a few MiB."""


def read_config(model: str, variables: Mapping[str, str]) -> dict[str, Any]:
    """Return a model's fields, or raise ``ConfigError``. ``variables`` are the environment's."""
    try:
        config = json.loads(_content(model, variables))
    except ConfigError:
        raise
    except OSError as error:
        raise ConfigError(
            f"cannot read {error.filename or 'it'}: {error.strerror}; give a model's name, its "
            f"folder or its config.json"
        ) from error
    except UnreadableFileError as error:
        raise ConfigError(str(error)) from error
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"not JSON ({error}); give the model's config.json") from error
    if not isinstance(config, dict):
        raise ConfigError("not a JSON object; give the model's config.json")
    return config


def _content(model: str, variables: Mapping[str, str]) -> str | bytes:
    content: str | bytes
    path: Path | None = Path(model)
    if path != STANDARD_INPUT and not os.path.lexists(model) and hub.is_name(model):
        path = hub.cached_config(model, variables)
    if path is None:
        content = hub.fetch_config(model, variables, MAX_CONFIG_BYTES + 1)
    else:
        with open_text(path / "config.json" if path.is_dir() else path) as text:
            content = text.read(MAX_CONFIG_BYTES + 1)
    if len(content) > MAX_CONFIG_BYTES:
        raise ConfigError(f"longer than {MAX_CONFIG_BYTES >> 20} MiB; give the model's config.json")
    return content
