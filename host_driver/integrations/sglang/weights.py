"""Names the weights of the SGLang server in this process, which training may change at any time.

Weights from files are named by the files, and others by their ``weight_version``. An update without
either gets a name that no other server has. Each update adds the checksum of its result.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from host_driver.integrations.downloads import (
    edited_files,
    has_replaced_weights,
    model_folder,
    snapshot_in,
)
from host_driver.integrations.folder_name import BY_FILES, FolderName, note_before_load
from host_driver.integrations.private_parts.sglang import SglangPart, is_server
from host_driver.integrations.releases import SGLANG
from host_driver.integrations.sglang.arguments import argument, download_of, keyed_paths
from host_driver.integrations.sglang.checksums import RankChecksums, group_store
from kvlane.errors import ConfigError

with SGLANG.fitting():
    from sglang.srt.runtime_context import get_context

_SERVER_ID = "kvlane/server"
_ID_BYTES = 16
_REMOTE_FORMATS = ("remote", "remote_instance")
_UNNAMED_VERSIONS = (None, "", "default")

_logger = logging.getLogger(__name__)


class _Updates:
    """The updates of this process's weights. SGLang reports none to a storage."""

    def __init__(self) -> None:
        self.checksums = RankChecksums()
        self._count = 0
        self._reloads = _reloads()
        self._unnamed: tuple[str, str] | None = None
        """The version that the server went on reporting, and the name that completes it."""
        self._replaced_version: object = None
        """The ``weight_version`` at the start of the last update, which cannot name its result."""

    def name_beside(self, version: str) -> str:
        """Return the private name of the weights, or "" if ``version`` names them."""
        unnamed = self._unnamed
        return f" {unnamed[1]}" if unnamed and unnamed[0] == version else ""

    def begin(self) -> None:
        """Note that the weights change. Over RDMA they do so without a further call."""
        self._count += 1
        self._replaced_version = argument("weight_version")
        self._unnamed = _reported_version(), f"{server_id()} {self._count}"

    def end(self, weight_version: str | None) -> None:
        """Note the arrival of weights, or of a part of them."""
        is_from_files, self._reloads = _reloads() != self._reloads, _reloads()
        if is_from_files:
            folder_name()  # before the trainer writes its next checkpoint
        if weight_version not in (None, self._replaced_version) or is_from_files:
            self._unnamed = None
            return
        self.begin()
        _warn_of_unnamed_weights()


@cache
def _updates() -> _Updates:
    return _Updates()


@cache
def _warn_of_unnamed_weights() -> None:
    _logger.warning(
        "kvlane: weights were updated without a new weight_version, so this server shares no "
        "pages until they get one; send a new weight_version with each update"
    )


def follow_updates() -> None:
    """Wrap the methods of SGLang's weight updater, which only a server has imported."""
    _updates()
    if is_server():
        SglangPart.check_all()
    if SglangPart.BEGIN_UPDATE.module_name in sys.modules:
        _wrap_updater()


@cache
def _wrap_updater() -> None:
    SglangPart.BEGIN_UPDATE.wrap(_note_and_begin)
    SglangPart.NEW_VERSION.wrap(_note_and_record)
    for method in SglangPart.END_UPDATE, SglangPart.FROM_IPC, SglangPart.FROM_DISK:
        method.wrap(_write_and_check)


def _note_and_begin(begin: Any, *args: Any, **kwargs: Any) -> Any:
    _updates().begin()
    _updates().checksums.begin()
    return begin(*args, **kwargs)


def _note_and_record(record: Any, updater: object, weight_version: str | None) -> Any:
    _updates().end(weight_version)
    return record(updater, weight_version)


def _write_and_check(write: Any, updater: object, *args: Any, **kwargs: Any) -> Any:
    _updates().checksums.begin()
    result = write(updater, *args, **kwargs)
    _updates().checksums.end(updater)
    return result


@cache
def server_id() -> str:
    """Return a random name on which all ranks of this server agree."""
    proposed = os.urandom(_ID_BYTES).hex()
    if (store := group_store()) is None:
        return proposed
    return bytes(store.compare_set(_SERVER_ID, "", proposed)).decode()


def served_version() -> str:
    """Name the server's current weights."""
    version, checksums = _reported_version(), _updates().checksums
    if (checksum := checksums.name()) is None:
        checksum = f"{server_id()} {checksums.update}"
    return version + _updates().name_beside(version) + checksum


def require_named_weights(weights_version: str) -> None:
    """Refuse weights that come from elsewhere than files or the hub, unless they have a name."""
    paths = [str(argument("model_path")), *keyed_paths()]
    sources = [path for path in paths if "://" in path]
    sources += [each for each in _REMOTE_FORMATS if each == argument("load_format")]
    sources += ["the weight cache"] if argument("weight_cache_mode") == "client" else []
    if sources and not weights_version and argument("weight_version") in _UNNAMED_VERSIONS:
        raise ConfigError(
            f"cannot determine the version of the weights from {sources[0]}; give one as "
            f'"weights_version" in the extra config, or as --weight-version'
        )


def loaded_weights() -> str:
    """Name the weights that the server has last read from files; ``folder_name`` completes it."""
    if (path := argument("model_path")) is None:  # no server runs in this process
        return ""
    return _weights_at(str(path), argument("revision"), _reloads())


def folder_name() -> FolderName:
    """Return the name of the local files that the server has last read."""
    model = argument("model_path")
    return _folder_name_at(model, argument("revision"), tuple(keyed_paths()), _reloads())


@cache
def _folder_name_at(
    model: str | None, revision: str | None, others: tuple[str, ...], reloads: int
) -> FolderName:
    is_first_load = not reloads and is_server()
    began_ns = _process_began_ns() if is_first_load else time.time_ns()
    return FolderName(
        _local_folders(model, revision, others), began_ns, _downloads(model, revision, others)
    )


def note_folders() -> None:
    """Note the local files that the server is about to load."""
    named = argument("model_path"), argument("revision"), tuple(keyed_paths())
    note_before_load(_local_folders(*named), _process_began_ns(), _downloads(*named))


def _local_folders(model: str | None, revision: str | None, others: tuple[str, ...]) -> list[Path]:
    folders = [Path(path) for path in (model, *others) if path and Path(path).exists()]
    if model and has_replaced_weights(download := model_folder(model, revision=revision)):
        folders.append(download)
    return folders


def _downloads(model: str | None, revision: str | None, others: tuple[str, ...]) -> list[Path]:
    """Return the snapshots whose commits name the weights of the model, its draft and adapters."""
    found = {path: download_of(path) for path in others}
    if model and not Path(model).exists():
        found[model] = model_folder(model, revision=revision)
    snapshots = {name: folder for name, folder in found.items() if folder and folder.exists()}
    cache = argument("download_dir")
    elsewhere = [snapshot_in(cache, name, each.name) for name, each in snapshots.items() if cache]
    return [*snapshots.values(), *elsewhere]


@cache
def _process_began_ns() -> int:
    return int(import_module("psutil").Process().create_time() * 1e9)


def _reported_version() -> str:
    version = argument("weight_version")
    words = ["" if version is None else str(version)]
    if _reloads():  # which need not come with a new version
        words += [loaded_weights(), str(argument("load_format"))]
    return " ".join(words)


def _reloads() -> int:
    """Count how often the server has replaced its weights from files."""
    return sum("model_path" in fields for _, fields in get_context().overrides_log())


@cache
def _weights_at(path: str, revision: str | None, _reloads: int) -> str:
    """Name weights; their files are read again after each reload."""
    folder = model_folder(path, revision=revision)
    if Path(path).exists():
        name = BY_FILES
    else:  # by its commit, because a branch may later mean another
        name = f"{path}@{folder.name if folder.exists() else revision}"
    return " ".join([name, *sorted(edited_files(folder).values())])
