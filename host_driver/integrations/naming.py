"""Names for namespaces and weights that differ whenever the blocks' bytes would differ."""

from __future__ import annotations

import json
from dataclasses import replace
from hashlib import blake2b
from pathlib import Path

from host_driver.integrations.file_digests import hash_file
from kvlane.errors import ConfigError
from kvlane.limits import MAX_NAMESPACE_FIELD_CHARS
from kvlane.namespace import Namespace

_MODEL_CHARACTERS = 90
_TENANT_CHARACTERS = 64
_NAME_CHARACTERS = 128
_DIGEST_BYTES = 4
_SUFFIXES = {".safetensors", ".bin", ".pt", ".pth", ".gguf"}
_CACHE_SCALES = ("k_scale", "v_scale", "k_proj.output_scale", "v_proj.output_scale")
_LENGTH_BYTES = 8
"""A safetensors file begins with the length of its header."""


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


def files_digest(folder: Path) -> str:
    """Hash the names and all bytes of the weight files at once; return "" if there are none."""
    digests = [(path.name, hash_file(path)) for path in weight_files(folder)]
    return blake2b(ascii(digests).encode(), digest_size=16).hexdigest() if digests else ""


def scales_digest(folder: Path) -> str:
    """Hash the scales of a quantised KV cache in a folder's safetensors, or return ""."""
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
