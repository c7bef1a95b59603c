"""Finds downloads of the Hugging Face hub, and the files in them that were edited since."""

from __future__ import annotations

import re
from contextlib import suppress
from hashlib import sha1, sha256
from importlib import import_module
from pathlib import Path

from host_driver.integrations.naming import weight_files

CONFIG_FILE = "config.json"
_SHAPING_FILES = (
    CONFIG_FILE,
    "params.json",
    "*quant*config.json",
    "*processor_config.json",
    "*.py",
)
"""The files beside the weights that shape the KV. A tokenizer's changes show in the tokens."""
_RECORDS = ".cache/huggingface/download"
"""``hf download --local-dir`` writes each file's commit and hash there, one a line."""
_HASH = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")


def model_folder(name: str, file: str = CONFIG_FILE, revision: str | None = None) -> Path:
    """Return the download with ``file`` if ``name`` is a repository of the hub, else its path."""
    if not Path(name).exists():
        with suppress(ImportError, ValueError):  # no name of the hub
            hub = import_module("huggingface_hub")
            found = hub.try_to_load_from_cache(name, file, revision=revision)
            if isinstance(found, str):
                return Path(found).parent
    return Path(name)


def shaping_files(folder: Path) -> list[Path]:
    """Return a model's configuration, processor files and code."""
    return [path for pattern in _SHAPING_FILES for path in folder.glob(pattern) if path.is_file()]


def has_replaced_weights(folder: Path) -> bool:
    """Whether a snapshot of the hub has a user's weights, which its commit does not name."""
    return any(map(_replaces_blob, weight_files(folder)))


def edited_files(folder: Path) -> dict[str, str]:
    """Hash the shaping files that differ from their download, if the folder is one."""
    edited = {}
    for path in shaping_files(folder):
        if (published := _published_hash(path)) is not None:
            content = path.read_bytes()
            # The hub names a file as git does, or a large one by its SHA-256.
            in_git = sha1(b"blob %d\0" % len(content) + content, usedforsecurity=False)
            if published not in (in_git.hexdigest(), whole := sha256(content).hexdigest()):
                edited[path.name] = whole
    return edited


def _published_hash(path: Path) -> str | None:
    """Return a file's hash on the hub, "" if it replaces or adds to a snapshot's, else None."""
    if _is_blob(path):
        return path.readlink().name
    if _replaces_blob(path):
        return ""
    with suppress(OSError, ValueError):
        _, published, *_ = (path.parent / _RECORDS / f"{path.name}.metadata").read_text().split()
        return published if _HASH.fullmatch(published) else None
    return None


def _replaces_blob(path: Path) -> bool:
    """Whether a user has put a file among the links of a snapshot."""
    is_in_snapshot = path.parent.parent.name == "snapshots"
    return is_in_snapshot and not _is_blob(path) and any(map(_is_blob, path.parent.iterdir()))


def _is_blob(path: Path) -> bool:
    """Whether a file links to the hub's cache, where an editor changes it in place."""
    if not path.is_symlink():
        return False
    target = path.readlink()
    return target.parent.name == "blobs" and bool(_HASH.fullmatch(target.name))
