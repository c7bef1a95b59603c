"""Open a channel to an agent, with or without TLS."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import grpc

from kvlane.control.options import CLIENT_OPTIONS
from kvlane.errors import ConfigError

if TYPE_CHECKING:
    from kvlane.control.tls import TlsDirectory

_directories: dict[Path, TlsDirectory] = {}
"""The directories in use, which remember their last usable files."""


def open_channel(target: str, tls_directory: str | Path = "", tls_name: str = "") -> grpc.Channel:
    """Return a channel with mutual TLS, or a plain one without ``tls_directory``.

    The agent's certificate must have ``tls_name``, or else the host of ``target``.
    """
    if not tls_directory:
        return grpc.insecure_channel(target, options=CLIENT_OPTIONS)
    from kvlane.control.tls import TlsDirectory

    path = Path(tls_directory).expanduser().absolute()
    if path not in _directories:
        _directories[path] = TlsDirectory(path)
    files = _directories[path].current()
    if files.has_expired:
        raise ConfigError(f"{path}: {files.near_end()}; renew it")
    credentials = grpc.ssl_channel_credentials(files.authorities, files.key, files.chain)
    named = [("grpc.ssl_target_name_override", tls_name)] if tls_name else []
    return grpc.secure_channel(target, credentials, options=[*CLIENT_OPTIONS, *named])
