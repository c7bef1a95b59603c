"""A support bundle: texts about an agent and its machine, in one archive.

No key file, certificate, policy, block or environment variable goes in. Every text also passes
``without_secrets``, because a log or a URL may hold a secret.
"""

from __future__ import annotations

import json
import os
import platform
import re
import zipfile
from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from importlib import metadata
from itertools import islice
from pathlib import Path

from kvlane.base.text.byte_sizes import format_bytes
from kvlane.base.text.saved_files import UnreadableFileError, open_binary
from kvlane.errors import ConfigError, KvlaneError
from kvlane.kernels.jit.origin import host_name, origin
from kvlane.limits import LOG_TAIL_BYTES, MAX_PIPED_LOG_BYTES

_NAMED = r"(?:(?:password|passwd|secret)\w{0,32}|token|salt|api[-_]?key|authorization)"
_SECRETS = (
    r"(?s)()-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]+-----|\Z)",
    r"(://)\S+(?=@)",
    r"(\w:)(?!//)[^\s'\"]{1,256}(?=@)",  # errors quote an address that lacks its scheme
    r"(://[^\s?]+\?)[^\s'\"]+",
    rf"(?i)({_NAMED}[\"']?[ \t]*[:=][ \t]*|--{_NAMED}[ \t]+)\S[^\r\n]*",
    r"(?m)^()[\w+/=]{40,}(?=\r?$)",
    r"()\b[0-9a-fA-F]{64,}\b",
    r"(?<![\w+/])()[\w+/]{42,}==?(?![\w=])",
)
"""The first group of each pattern stays."""


def without_secrets(text: str) -> str:
    """Replace private keys, credentials in URLs, named secrets, and keys in hex or base64."""
    for pattern in _SECRETS:
        text = re.sub(pattern, r"\1REMOVED", text)
    return text


def versions() -> str:
    """Describe Linux, Python, the processor and the installed packages."""
    packages = sorted({f"{each.name} {each.version}" for each in metadata.distributions()})
    facts = {"system": platform.platform(), "processor": host_name(), **origin()}
    return json.dumps({**facts, "packages": packages}, indent=1)


def end_of_log(path: Path) -> str:
    """Return the last whole lines of a log."""
    try:
        log = open_binary(path)
    except UnreadableFileError as error:
        raise ConfigError(f"{path}: {error}") from None
    with log:
        if log.seekable():
            log.seek(max(0, path.stat().st_size - 2 * LOG_TAIL_BYTES))
        pieces = iter(partial(log.read, LOG_TAIL_BYTES), b"")
        end = b"".join(deque(islice(pieces, MAX_PIPED_LOG_BYTES // LOG_TAIL_BYTES), maxlen=2))
        if not path.is_file() and log.read(1):
            limit = format_bytes(MAX_PIPED_LOG_BYTES)
            raise ConfigError(f"{path} is longer than {limit}; pass it through tail")
    if len(end) > LOG_TAIL_BYTES:
        end = end[-LOG_TAIL_BYTES:].split(b"\n", 1)[-1]
    text = end.decode(errors="replace")
    if "\0" in text:
        raise ConfigError(f"{path} is not UTF-8 text, so its secrets cannot be found; unpack it")
    return text


def write_bundle(path: Path, sources: Mapping[str, Callable[[], str]]) -> dict[str, str]:
    """Write a new archive that only its owner may read; return why each missing part is missing."""
    missing: dict[str, str] = {}
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with (
            open(descriptor, "wb") as file,
            zipfile.ZipFile(file, "w", zipfile.ZIP_DEFLATED) as out,
        ):
            for name, read in sources.items():
                try:
                    text = read()
                except (KvlaneError, OSError) as error:
                    text = missing[name] = str(error)
                    name += ".missing"
                out.writestr(name, without_secrets(text).encode(errors="backslashreplace"))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; name a new file with --output") from error
    return missing
