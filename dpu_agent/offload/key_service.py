"""The master key, which wraps data keys. It is in a file or behind a key service."""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from pkgutil import resolve_name
from typing import Protocol, runtime_checkable

from cryptography.hazmat.primitives import keywrap
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from dpu_agent.base.durable_files import write_durably
from dpu_agent.cluster.protocol.membership.key_ring import SECRET_BYTES, key_line, parse_keys
from dpu_agent.offload.config import OffloadConfig
from kvlane.base.text.saved_files import UnreadableFileError, read_text
from kvlane.errors import ConfigError


@runtime_checkable
class KeyService(Protocol):
    """The holder of a master key. Any thread may call it, and any exception means failure."""

    def wrap(self, data_key: bytes, context: bytes) -> bytes:
        """Encrypt a data key with the newest master key, and bind it to ``context``."""

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Return the data key; raise if the master key or the context differs."""


def derive_key(secret: bytes, purpose: bytes, nbytes: int = SECRET_BYTES) -> bytes:
    """Return a key for one purpose, by HKDF-SHA-256 (RFC 5869)."""
    return HKDF(SHA256(), nbytes, salt=None, info=purpose).derive(secret)


def wrap_with(master: bytes, data_key: bytes, context: bytes) -> bytes:
    """Wrap by RFC 3394, which needs no nonce, so equal arguments give equal results."""
    return keywrap.aes_key_wrap(derive_key(master, context), data_key)


class MasterKeyFile:
    """A ``KeyService`` over a file. Each call reads the file, so a rotation needs no restart."""

    def __init__(self, path: Path) -> None:
        self.path = path.absolute()

    def wrap(self, data_key: bytes, context: bytes) -> bytes:
        """Wrap with the newest key."""
        return wrap_with(self.masters()[-1], data_key, context)

    def masters(self) -> list[bytes]:
        """Return the keys, oldest first."""
        return [master for _, master in sorted(self.read().items())]

    def unwrap(self, wrapped: bytes, context: bytes) -> bytes:
        """Try each of the file's keys."""
        for master in self.read().values():
            with suppress(keywrap.InvalidUnwrap, ValueError):
                return keywrap.aes_key_unwrap(derive_key(master, context), wrapped)
        raise ConfigError(
            f"{self.path} has the wrong master key, or a wrapped key is damaged; restore the "
            f"master key file and the key directory that belong together, or after a "
            f"rotate-master copy the new file here"
        )

    def read(self) -> dict[int, bytes]:
        """Return the master keys by epoch, or raise ``ConfigError``."""
        try:
            mode = self.path.stat().st_mode
            if not stat.S_ISREG(mode):
                raise UnreadableFileError("it is no regular file")
            # Kubernetes' fsGroup and systemd's credentials let a group read a file that is fixed.
            is_fixed = not mode & 0o222 or os.statvfs(self.path).f_flag & os.ST_RDONLY
            if mode & (stat.S_IRWXO if is_fixed else stat.S_IRWXG | stat.S_IRWXO):
                raise ConfigError(
                    f"{self.path}: other users have access to the master key "
                    f"(mode {stat.S_IMODE(mode):04o}); run chmod 600 on it, or give its "
                    f"Secret defaultMode: 0440"
                )
            text = read_text(self.path)
        except (OSError, UnreadableFileError) as error:
            raise ConfigError(
                f"{self.path}: the master key cannot be read "
                f"({getattr(error, 'strerror', None) or error}); restore it, or write a first one "
                f"with `kvlane keys init`"
            ) from None
        try:
            return parse_keys(text, str(self.path))
        except ConfigError as error:
            raise ConfigError.because(  # its own remedy is for a cluster's keys
                error.cause, remedy="restore the file that `kvlane keys init` wrote"
            ) from None

    def add_key(self) -> None:
        """Add a key that wraps from now on. A missing file is created."""
        keys = self.read() if self.path.exists() else {}
        self._write({**keys, max(keys, default=0) + 1: secrets.token_bytes(SECRET_BYTES)})

    def remove_old_keys(self) -> None:
        """Keep only the newest key."""
        self._write(dict([max(self.read().items())]))

    def _write(self, keys: Mapping[int, bytes]) -> None:
        try:
            lines = "".join(f"{key_line(*each)}\n" for each in keys.items())
            write_durably(self.path.resolve(), lines, keeps_access=True)
        except OSError as error:
            raise ConfigError(
                f"{self.path}: the master key cannot be written ({error.strerror}); keep it in a "
                f"directory that exists and is writable, or pass a copy of a secret as "
                f"--master-key-file"
            ) from None


def open_key_service(config: OffloadConfig) -> KeyService:
    """Return the configured holder of the master key, or raise ``ConfigError``."""
    if not config.key_service:
        return MasterKeyFile(Path(config.master_key_file))
    remedy = "name a module:function that returns an object with wrap and unwrap"
    try:
        service = resolve_name(config.key_service)()
    except Exception as error:  # the operator's code may raise anything
        raise ConfigError(
            f"key service {config.key_service!r} did not start ({error!r}); {remedy}"
        ) from error
    if not isinstance(service, KeyService):
        raise ConfigError(f"{config.key_service!r} returned no key service; {remedy}")
    return service
