"""The key pair of an audit log, in PEM files such as OpenSSL writes."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from dpu_agent.base.durable_files import create_private, sync_directory
from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_text
from kvlane.errors import ConfigError


def make_key_pair(path: Path) -> Path:
    """Write a new private key to ``path``, and return the path of its public key."""
    key, pem = Ed25519PrivateKey.generate(), serialization.Encoding.PEM
    private = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    public = key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
    public_path = Path(f"{path}.pub")
    try:
        with ExitStack() as undo:
            for name, content in ((path, private), (public_path, public)):
                with open(create_private(name, path.parent.stat()), "wb") as file:
                    undo.callback(name.unlink)
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
            public_path.chmod(0o644)
            sync_directory(path.parent)
            undo.pop_all()
    except OSError as error:
        raise ConfigError(
            f"{error.filename or path}: the key cannot be written ({error.strerror}); name a new "
            f"file in a folder that you may write to"
        ) from None
    return public_path


def read_signing_key(path: Path) -> Ed25519PrivateKey:
    """Read a private key, or raise ``ConfigError``."""
    pem = _read_pem(path)
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):
        if isinstance(key := serialization.load_pem_private_key(pem, None), Ed25519PrivateKey):
            return key
    raise ConfigError(
        f"{path}: the file holds no Ed25519 private key in PEM form without a password; make one "
        f"with `kvlane audit keygen FILE`"
    )


def read_public_key(path: Path) -> Ed25519PublicKey:
    """Read a public key, or raise ``ConfigError``."""
    pem = _read_pem(path)
    with suppress(ValueError, UnsupportedAlgorithm):
        if isinstance(key := serialization.load_pem_public_key(pem), Ed25519PublicKey):
            return key
    raise ConfigError(
        f"{path}: the file holds no Ed25519 public key in PEM form; name the .pub file that "
        f"`kvlane audit keygen` wrote"
    )


def _read_pem(path: Path) -> bytes:
    try:
        lines = (" ".join(line.split()) for line in read_text(path).splitlines())
    except (OSError, UnreadableFileError) as error:
        cause = cause_of(error)
        raise ConfigError(
            f"{path}: the audit key cannot be read ({cause}); name a file that "
            f"`kvlane audit keygen` wrote"
        ) from None
    return "\n".join(filter(None, lines)).encode()
