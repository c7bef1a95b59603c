"""Names for namespaces and weights that differ whenever the blocks' bytes would differ."""

from __future__ import annotations

import json
import logging
import os
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from kvlane.errors import ConfigError
from kvlane.limits import MAX_NAMESPACE_FIELD_CHARS
from kvlane.namespace import Namespace

_MODEL_CHARACTERS = 90
_TENANT_CHARACTERS = 64
_NAME_CHARACTERS = 128
_DIGEST_BYTES = 4
_PRIVATE_BYTES = 16
_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".gguf"}
_SAMPLES = 1024
_SAMPLE_BYTES = 512
_CACHE_SCALES = ("k_scale", "v_scale", "k_proj.output_scale", "v_proj.output_scale")
_LENGTH_BYTES = 8
"""A safetensors file begins with the length of its header."""

_logger = logging.getLogger(__name__)


def named_by_content(engine: str, described: Namespace) -> Namespace:
    """Give a namespace a readable name that ends in a digest of its other fields.

    The agent refuses two descriptions under one name, and the digest avoids that conflict.
    """
    digest = blake2b(described.canonical(), digest_size=_DIGEST_BYTES).hexdigest()
    model = "".join(char for char in described.model if char.isprintable())
    return replace(described, name=f"{engine} {model[-_MODEL_CHARACTERS:]} {digest}")


def of_tenant(tenant: str, namespace: Namespace) -> Namespace:
    """Put ``tenant/`` before the name, which loses its beginning if it gets too long."""
    if tenant == "":
        return namespace
    if not isinstance(tenant, str) or len(tenant) > _TENANT_CHARACTERS:
        raise ConfigError(f"tenant is {tenant!r}; write up to {_TENANT_CHARACTERS} characters")
    room = _NAME_CHARACTERS - len(tenant) - 1
    return replace(namespace, name=f"{tenant}/{namespace.name[-room:]}")


def within_limit(text: str) -> str:
    """Shorten a text to fit a namespace field, ending it with a digest if it was cut."""
    if len(text) <= MAX_NAMESPACE_FIELD_CHARS:
        return text
    digest = blake2b(text.encode(), digest_size=16).hexdigest()
    return f"{text[: MAX_NAMESPACE_FIELD_CHARS - len(digest) - 1]} {digest}"


def weight_files(folder: Path) -> list[Path]:
    """Return the files of weights in a folder, or the one that it names."""
    files = [folder] if folder.is_file() else sorted(folder.iterdir()) if folder.is_dir() else []
    return [path for path in files if path.suffix in _SUFFIXES and path.is_file()]


def name_if_replaced(folder: Path, began_ns: int) -> str:
    """Return a random name if weights were replaced since an engine began to load them, else "".

    The files then do not tell which weights it has. Call this after ``files_digest``.
    """
    if not (files := weight_files(folder)):
        return ""
    links = [path for path in (*files, folder, *folder.absolute().parents) if path.is_symlink()]
    changes = [*map(Path.stat, files), *map(Path.lstat, links)]
    # A new file in a directory sets both of its times, and renaming it only one.
    if (own := folder.stat()).st_ctime_ns != own.st_mtime_ns:
        changes.append(own)
    if all(status.st_ctime_ns <= began_ns for status in changes):
        return ""
    _logger.warning(
        "kvlane: the weights in %s have changed while the engine started, so it shares no blocks; "
        "restart it",
        folder,
    )
    return os.urandom(_PRIVATE_BYTES).hex()


def files_digest(folder: Path) -> str:
    """Hash the names, sizes and samples of the weight files; return "" if there are none.

    Reading all weights takes minutes. Training changes nearly all of them, so samples are enough.
    """
    if not (weights := weight_files(folder)):
        return ""
    hasher = blake2b(digest_size=16)
    for path in weights:
        size = path.stat().st_size
        hasher.update(f"{path.name}:{size};".encode())
        with path.open("rb") as file:
            for index in range(_SAMPLES):
                file.seek(index * max(size - _SAMPLE_BYTES, 0) // (_SAMPLES - 1))
                hasher.update(file.read(_SAMPLE_BYTES))
    return hasher.hexdigest()


def scales_digest(folder: Path) -> str:
    """Hash the scales of a quantised KV cache in a folder's safetensors, or return "".

    The samples of ``files_digest`` miss such small tensors.
    """
    scales = []
    for path in sorted(folder.glob("*.safetensors")):
        with path.open("rb") as file:
            header_bytes = int.from_bytes(file.read(_LENGTH_BYTES), "little")
            try:
                header = json.loads(file.read(min(header_bytes, path.stat().st_size)))
            except ValueError as error:
                raise ConfigError(f"{path} is no safetensors file; copy it again") from error
            for name in sorted(name for name in header if name.endswith(_CACHE_SCALES)):
                start, end = header[name]["data_offsets"]
                file.seek(_LENGTH_BYTES + header_bytes + start)
                scales.append(name.encode() + file.read(end - start))
    return blake2b(b"".join(scales), digest_size=16).hexdigest() if scales else ""
