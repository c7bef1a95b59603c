"""Identifies LoRA adapters by their files, because vLLM hashes only their names and paths.

Engines share an adapter's blocks while its files stay as each engine first loaded them. After a
change, the workers may have either weights, and may read the files again at any time. So such an
adapter is not cached, like one whose files cannot be read. Neither is one that has the id of
another adapter, because the workers find their weights by the id.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

from host_driver.integrations.downloads import model_folder
from host_driver.integrations.naming import files_digest

_CONFIG_FILE = "adapter_config.json"
_SUFFIX_BYTES = 16
_FUSED_EXPERTS = b"3d"
"""Marks an adapter whose weights of experts are read as one tensor."""
_logger = logging.getLogger(__name__)

Stamp = set[tuple[int, int, int]]
"""Inode, size and time of change of each file."""


class _Load(NamedTuple):
    """The files of an adapter, as its last request found them."""

    stamp: Stamp
    digest: bytes


class AdapterSuffixes:
    """Gives the part of a block's name that stands for the request's adapter."""

    def __init__(self) -> None:
        self._loads: dict[str, _Load] = {}
        self._digests: dict[str, set[bytes]] = {}
        """All contents that each path has had."""
        self._paths: dict[int, str] = {}
        """The path of the last request with each id."""
        self._reused: set[int] = set()
        """The ids that have had several paths."""
        self._warned: set[str] = set()

    def of(self, lora: Any) -> bytes:
        """Return the suffix for a ``LoRARequest``, or an empty one for None.

        An adapter that is not cached gets a new one each time, which finds no block and ends the
        request's saves.
        """
        if lora is None:
            return b""
        self._note_path(lora)
        # With load_inplace the workers read the request's own path.
        is_reused = lora.lora_int_id in self._reused and not lora.load_inplace
        if is_reused or not (digest := self._by_files(lora)):
            return os.urandom(_SUFFIX_BYTES)
        is_fused = getattr(lora, "is_3d_lora_weight", False)
        return digest + (_FUSED_EXPERTS if is_fused else b"")

    def note_load(self, lora: Any) -> None:
        """Record the files that the workers load ahead of the first request."""
        self._note_path(lora)
        with suppress(OSError):
            if digest := _digest_of(_folder_of(lora.lora_path)):
                self._digests.setdefault(lora.lora_path, set()).add(digest)

    def is_unchanged(self, lora: Any, suffix: bytes) -> bool:
        """Whether ``suffix`` still holds for a running request. Workers may read files again."""
        if lora is None:
            return True
        return self._paths[lora.lora_int_id] == lora.lora_path and self.of(lora) == suffix

    def _note_path(self, lora: Any) -> None:
        number, path = lora.lora_int_id, lora.lora_path
        if self._paths.get(number, path) != path:
            if number not in self._reused and not lora.load_inplace:
                _logger.warning(
                    "the LoRA adapter %s has the id of %s, so its requests are not cached; "
                    "give each adapter an id of its own",
                    path,
                    self._paths[number],
                )
            self._reused.add(number)
        self._paths[number] = path

    def _by_files(self, lora: Any) -> bytes:
        """Return the digest of the only content that the adapter's path has had, or nothing."""
        path = lora.lora_path
        known = self._loads.get(path)
        try:
            folder = _folder_of(path)
            stamp = _stamp_of(folder)
            digest = known.digest if known and known.stamp == stamp else _digest_of(folder)
        except OSError:
            stamp, digest = set(), b""
        self._loads[path] = _Load(stamp, digest)
        contents = self._digests.setdefault(path, set())
        contents.update([digest] if digest else [])
        if digest and len(contents) == 1:
            return digest
        if path not in self._warned:
            self._warned.add(path)
            _logger.warning(
                "the files of the LoRA adapter %s %s, so its requests are not cached; load each "
                "version from a folder of its own",
                path,
                "have changed" if digest else "cannot be read",
            )
        return b""


def _folder_of(path: str) -> Path:
    return model_folder(os.path.expanduser(path), _CONFIG_FILE)


def _stamp_of(folder: Path) -> Stamp:
    files = [path.stat() for path in folder.glob("adapter*")]
    return {(each.st_ino, each.st_size, each.st_ctime_ns) for each in files}


def _digest_of(folder: Path) -> bytes:
    """Hash the weights and their configuration; the digest is empty without weights."""
    if not (weights := files_digest(folder)):
        return b""
    config = (folder / _CONFIG_FILE).read_bytes()
    return blake2b(weights.encode() + config, digest_size=_SUFFIX_BYTES).digest()
