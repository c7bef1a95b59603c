"""The references of the ``offload`` benchmark: each library called directly, and openssl."""

from __future__ import annotations

import hashlib
import re
import subprocess
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from kvlane.codecs.buffers import Bytes
from kvlane.codecs.steps import CHECKSUM, COMPRESS, ENCRYPT, NONCE_BYTES, TAG_BYTES, Step
from kvlane_tools.bench.peers.interface import PeerFailedError, PeerUnavailableError
from kvlane_tools.bench.peers.processes import dying_with_us, find_program

OPENSSL, MEMCPY = "openssl speed", "memcpy"
_TIMEOUT_S = 60.0


class DirectCall(NamedTuple):
    """A step's work on one buffer without kvlane."""

    name: str
    call: Callable[[], object]


def direct_call(step: Step, source: Bytes, plain: Bytes, out: Bytes) -> DirectCall:
    """Return the library's call for ``source``. Quantisation has none, and copies ``plain``."""
    target = out[: len(plain)]
    if step.kind == ENCRYPT:
        return DirectCall("cryptography", _cipher_call(step, source, out))
    if step.kind == COMPRESS:
        return _compression_call(step, source)
    if step.kind == CHECKSUM:
        data = source[: len(plain)]
        digest = _checksum_call(step, data)
        return _with_copy(digest, data, target) if step.undo else digest
    return DirectCall(MEMCPY, lambda: np.copyto(target, plain))


def _with_copy(digest: DirectCall, data: Bytes, target: Bytes) -> DirectCall:
    """Add a copy, because verifying also writes the data without its checksum."""

    def verify() -> None:
        digest.call()
        target[:] = data

    return DirectCall(f"{digest.name} and {MEMCPY}", verify)


def _cipher_call(step: Step, source: Bytes, out: Bytes) -> Callable[[], object]:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    cipher, nonce = AESGCM(step.key), source[:NONCE_BYTES].tobytes()
    if step.undo:
        sealed = source.data[NONCE_BYTES:]
        plain = out.data[: len(sealed) - TAG_BYTES]
        return lambda: cipher.decrypt_into(nonce, sealed, b"", plain)
    plain, sealed = source.data, out.data[: len(source) + TAG_BYTES]
    return lambda: cipher.encrypt_into(nonce, plain, b"", sealed)


def _compression_call(step: Step, source: Bytes) -> DirectCall:
    import deflate
    import lz4.frame
    import zstandard

    data, level = source.data, step.level
    packer, unpacker = zstandard.ZstdCompressor(level), zstandard.ZstdDecompressor()
    return {
        ("zstd", False): DirectCall("zstandard", lambda: packer.compress(data)),
        ("zstd", True): DirectCall("zstandard", lambda: unpacker.decompress(data)),
        ("lz4", False): DirectCall("lz4", lambda: lz4.frame.compress(data, level)),
        ("lz4", True): DirectCall("lz4", lambda: lz4.frame.decompress(data)),
        ("deflate", False): DirectCall("libdeflate", lambda: deflate.gzip_compress(data, level)),
        ("deflate", True): DirectCall("libdeflate", lambda: deflate.gzip_decompress(data)),
    }[step.algorithm, step.undo]


def _checksum_call(step: Step, data: Bytes) -> DirectCall:
    import google_crc32c

    if step.algorithm == "sha256":
        return DirectCall("hashlib", lambda: hashlib.sha256(data.data).digest())
    return DirectCall("google-crc32c", lambda: google_crc32c.value(data))


def openssl_gbps(step: Step, nbytes: int) -> float:
    """Run ``openssl speed`` for a second, and return GB per second of its processor time."""
    try:
        command = [find_program("openssl", "install it"), "speed", "-mr", "-seconds", "1"]
        command += ["-evp", step.algorithm, "-bytes", str(nbytes), *["-decrypt"] * step.undo]
        ran = subprocess.run(
            dying_with_us(command), capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
        )
    except (PeerUnavailableError, subprocess.TimeoutExpired) as error:
        raise PeerFailedError(OPENSSL, str(error)) from error
    found = re.search(r"^\+F:.*:([\d.]+)$", ran.stdout, re.MULTILINE)
    if ran.returncode or found is None or not float(found[1]):
        raise PeerFailedError(OPENSSL, " ".join(ran.stderr.split())[-300:] or "it printed no rate")
    return float(found[1]) / 1e9
