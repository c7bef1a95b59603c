"""Gets a named model's configuration from the Hugging Face cache or hub, by the hub's client."""

from __future__ import annotations

import re
from http import HTTPStatus
from pathlib import Path

from kvlane.base.text.byte_sizes import format_bytes
from kvlane.errors import ConfigError

_NAME = re.compile(r"(\w[\w.-]{0,95}/)?\w[\w.-]{0,95}", re.ASCII)
_LONGEST_WAIT_S = 86_400
"""Some mirrors advise a timeout of decades, which the client's sockets refuse."""
_ABSENT = (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)
"""Some mirrors answer 403 for a file that they lack."""
_REMEDY = "give the model's folder or its config.json"


class AbsentFileError(ConfigError):
    """The hub has no such model, or the model no such file."""


def is_name(text: str) -> bool:
    """Whether a text has the form of a model's name, such as ``Qwen/Qwen3-8B``."""
    return bool(_NAME.fullmatch(text)) and not text.lower().endswith(".json")


def cached_config(name: str) -> Path | None:
    """Return the file of the cached main revision, if there is one."""
    from huggingface_hub import try_to_load_from_cache

    try:
        found = try_to_load_from_cache(name, "config.json")
    except (OSError, ValueError):  # an unreadable cache, or a name that the hub will refuse
        return None
    return Path(found) if isinstance(found, str) else None


def download(name: str, file: str, folder: Path, most_bytes: int) -> None:
    """Download a model's file into a folder, or raise ``ConfigError``.

    The user's cache gets no part of a model, which would later be taken for all of it.
    """
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_download, hf_hub_url
    from huggingface_hub.errors import HfHubHTTPError

    try:
        # This request fails at once, whereas a download tries an absent hub for minutes.
        constants.HF_HUB_ETAG_TIMEOUT = min(constants.HF_HUB_ETAG_TIMEOUT, _LONGEST_WAIT_S)
        about = get_hf_file_metadata(hf_hub_url(name, file), timeout=constants.HF_HUB_ETAG_TIMEOUT)
        if (about.size or 0) <= most_bytes:
            hf_hub_download(name, file, local_dir=folder, cache_dir=folder / "cache")
            return
    except HfHubHTTPError as error:
        status = error.response.status_code
        kind = AbsentFileError if status in _ABSENT else ConfigError
        raise kind(
            f"no such file, and the hub answers {status}; check the name, set HF_TOKEN for "
            f"a gated or private model, or {_REMEDY}"
        ) from error
    except Exception as error:  # the client's releases use different libraries for HTTP
        raise ConfigError(
            f"no such file, and the hub cannot be used ({error}); check HF_ENDPOINT, or {_REMEDY}"
        ) from error
    raise ConfigError(f"it is longer than {format_bytes(most_bytes)}; {_REMEDY}")
