"""Gets a named model's configuration from the Hugging Face cache or hub. It writes nothing."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping
from http import HTTPStatus
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import HTTPRedirectHandler, Request, build_opener

from kvlane.errors import ConfigError

TIMEOUT_S = 15.0
"""The longest silence of the hub, and the longest time for the file's body."""
_NAME = re.compile(r"(\w[\w.-]{0,95}/)?\w[\w.-]{0,95}", re.ASCII)
_ABSENT = (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN)
"""Some mirrors answer 403 for a file that they lack."""
_REMEDY = "give the model's folder or its config.json"


class AbsentFileError(ConfigError):
    """The hub has no such model, or the model no such file."""


def is_name(text: str) -> bool:
    """Whether a text has the form of a model's name, such as ``Qwen/Qwen3-8B``."""
    return bool(_NAME.fullmatch(text)) and not text.lower().endswith(".json")


def cached_config(name: str, variables: Mapping[str, str]) -> Path | None:
    """Return the file of the cached main revision, if there is one."""
    cache = _path(variables, "HUGGINGFACE_HUB_CACHE", _home(variables) / "hub")
    folder = _path(variables, "HF_HUB_CACHE", cache) / f"models--{name.replace('/', '--')}"
    commit = _short_file(folder / "refs" / "main")
    path = folder / "snapshots" / commit / "config.json"
    return path if commit.isalnum() and path.is_file() else None


def fetch_file(name: str, file: str, variables: Mapping[str, str], most_bytes: int) -> bytes:
    """Download up to ``most_bytes`` of a model's file, or raise ``ConfigError``."""
    if variables.get("HF_HUB_OFFLINE", "").lower() in ("1", "on", "true", "yes"):
        raise ConfigError(f"no such file or cached model, and HF_HUB_OFFLINE is set; {_REMEDY}")
    endpoint = (variables.get("HF_ENDPOINT") or "https://huggingface.co").rstrip("/")
    if not endpoint.startswith(("https://", "http://")) or "@" in endpoint:
        raise ConfigError("HF_ENDPOINT must begin with https:// or http://, and have no password")
    token = variables.get("HF_TOKEN", "").strip()
    token = token or _short_file(_path(variables, "HF_TOKEN_PATH", _home(variables) / "token"))
    if not (token.isascii() and token.isprintable()):  # http.client's error would show the token
        raise ConfigError("the hub's token has characters that no token has; set HF_TOKEN anew")
    try:
        request = Request(f"{endpoint}/{name}/resolve/main/{file}")
        if token:
            request.add_unredirected_header("Authorization", f"Bearer {token}")
        with build_opener(_HubRedirects).open(request, timeout=TIMEOUT_S) as response:
            content, end_s = bytearray(), time.monotonic() + TIMEOUT_S
            while len(content) < most_bytes and (piece := response.read1(1 << 16)):
                content += piece
                if time.monotonic() > end_s:
                    raise TimeoutError("timed out")
            return bytes(content)
    except HTTPError as error:
        error.close()
        kind = AbsentFileError if error.code in _ABSENT else ConfigError
        raise kind(
            f"no such file, and {endpoint} answers {error.code}; check the name, set HF_TOKEN for "
            f"a gated or private model, or {_REMEDY}"
        ) from error
    except (OSError, HTTPException, ValueError) as error:
        cause = getattr(error, "reason", error)
        raise ConfigError(f"no such file, and {endpoint} failed: {cause}; {_REMEDY}") from error


class _HubRedirects(HTTPRedirectHandler):
    """Passes the token on only within one scheme, host and port, and never gives up TLS."""

    def redirect_request(self, req: Request, *details: Any, **named: Any) -> Request | None:
        following = super().redirect_request(req, *details, **named)
        if following is not None:
            old, new = urlsplit(req.full_url), urlsplit(following.full_url)
            if new.scheme not in ("https", old.scheme):
                raise URLError(f"it redirects from {old.scheme} to {new.scheme}")
            if old[:2] == new[:2] and (token := req.get_header("Authorization")):
                following.add_unredirected_header("Authorization", token)
        return following


def _home(variables: Mapping[str, str]) -> Path:
    caches = _path(variables, "XDG_CACHE_HOME", Path("~/.cache"))
    return _path(variables, "HF_HOME", caches / "huggingface")


def _path(variables: Mapping[str, str], name: str, default: Path) -> Path:
    return Path(os.path.expanduser(variables.get(name) or default))


def _short_file(path: Path) -> str:
    try:
        with path.open(encoding="utf-8", errors="replace") as text:
            return text.read(4096).strip()
    except OSError:
        return ""
