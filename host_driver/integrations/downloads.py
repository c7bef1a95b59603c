"""Finds downloads of the Hugging Face hub, and the files in them that were edited since."""

from __future__ import annotations

from contextlib import suppress
from hashlib import sha1, sha256
from importlib import import_module
from pathlib import Path

from host_driver.integrations.file_digests import HUB_HASH, is_blob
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


def snapshot_in(cache: str, name: str, commit: str) -> Path:
    """Return the place of a commit in a cache that an engine's ``--download-dir`` names."""
    return Path(cache, f"models--{name.replace('/', '--')}", "snapshots", commit).expanduser()


def has_replaced_weights(folder: Path) -> bool:
    """Whether a snapshot has weights that no blob's name vouches for: copies, or other links."""
    if folder.parent.name != "snapshots" or not (files := weight_files(folder)):
        return False
    return not all(map(_links_to_blob, files)) or _has_unlinked_blob(folder.parent.parent)


def weight_blobs(folder: Path) -> list[Path]:
    """Return the blobs of a snapshot's weights. A write through a link changes them in place."""
    return [_blob_of(path) for path in weight_files(folder) if _links_to_blob(path)]


def edited_files(folder: Path) -> dict[str, str]:
    """Hash the shaping files that differ from their download, if the folder is one."""
    edited = {}
    for path in shaping_files(folder):
        if (published := _published_hash(path)) is not None:
            content = path.read_bytes()
            in_git = sha1(b"blob %d\0" % len(content) + content, usedforsecurity=False)
            if published not in (in_git.hexdigest(), whole := sha256(content).hexdigest()):
                edited[path.name] = whole
    return edited


def _published_hash(path: Path) -> str | None:
    """Return a file's hash on the hub, "" if it replaces or adds to a snapshot's, else None."""
    if _links_to_blob(path):
        return path.readlink().name
    if _replaces_blob(path):
        return ""
    with suppress(OSError, ValueError):
        _, published, *_ = (path.parent / _RECORDS / f"{path.name}.metadata").read_text().split()
        return published if HUB_HASH.fullmatch(published) else None
    return None


def _replaces_blob(path: Path) -> bool:
    """Whether a user has put a file among the links of a snapshot."""
    is_in_snapshot = path.parent.parent.name == "snapshots"
    has_links = is_in_snapshot and any(map(_links_to_blob, path.parent.iterdir()))
    return has_links and not _links_to_blob(path)


def _has_unlinked_blob(repository: Path) -> bool:
    """Whether a blob has lost its link, as when a user points the link at other weights."""
    links = filter(_links_to_blob, repository.glob("snapshots/**/*"))
    linked = {link.readlink().name for link in links}
    return any(is_blob(each) and each.name not in linked for each in repository.glob("blobs/*"))


def _links_to_blob(path: Path) -> bool:
    """Whether a file links to the hub's cache, where an editor changes it in place."""
    return path.is_symlink() and is_blob(path.readlink())


def _blob_of(link: Path) -> Path:
    blob = link.parent / link.readlink()
    return blob.parent.resolve() / blob.name  # a blob may itself link to a store of all models
