"""The calls for single steps, which both clients build on their own ``offload``."""

from __future__ import annotations

from host_driver.offload.request import Steps
from host_driver.operations.buffers import Blocks, block_list
from host_driver.operations.typed_buffers import typed
from kvlane.codecs.steps import CHECKSUM, COMPRESS, DTYPES, KEY_BYTES, KIND_OF, QUANTISE, Step
from kvlane.errors import ConfigError

_CIPHER_OF = {nbytes: name for name, nbytes in KEY_BYTES.items()}


class OffloadCalls[R]:
    """Each call runs one step; buffers, result and errors are those of ``offload``.

    ``R`` is an ``OffloadResult``, or a coroutine that returns one.
    """

    _last_step: Step | None = None

    def offload(self, steps: Steps, sources: Blocks, into: Blocks | None = None) -> R:
        """Run ``steps`` over ``sources[i]``, and write the output to ``into[i]``."""
        raise NotImplementedError

    def encrypt(
        self,
        sources: Blocks,
        into: Blocks | None = None,
        *,
        key: bytes,
        aad: bytes = b"",
        nonce: bytes = b"",
    ) -> R:
        """Encrypt with AES-GCM and a key of 16 or 32 bytes; an output is nonce, ciphertext, tag.

        Nonces are random by default. With ``nonce``, buffer i takes ``nonce + i``, and no other
        call may use any of these with the same key.
        """
        return self.offload(self._cipher_step(key, aad, nonce, undo=False), sources, into)

    def decrypt(
        self, sources: Blocks, into: Blocks | None = None, *, key: bytes, aad: bytes = b""
    ) -> R:
        """Undo ``encrypt``. A wrong tag wipes its output and raises ``AuthenticationError``."""
        return self.offload(self._cipher_step(key, aad, b"", undo=True), sources, into)

    def _cipher_step(self, key: bytes, aad: bytes, nonce: bytes, *, undo: bool) -> Step:
        """Reuse the last step, whose checks would be a fifth of the host's time for a call."""
        last = self._last_step
        if not (
            last
            and last.key is key
            and last.aad is aad
            and last.nonce is nonce
            and last.undo is undo
        ):
            last = self._last_step = Step(_cipher(key), undo, key=key, aad=aad, nonce=nonce)
        return last

    def compress(
        self,
        sources: Blocks,
        into: Blocks | None = None,
        *,
        algorithm: str = "zstd",
        level: int = 1,
    ) -> R:
        """Compress with zstd, lz4 or deflate."""
        step = Step(_of_kind(COMPRESS, algorithm), level=level)
        return self.offload(step, sources, into)

    def decompress(
        self, sources: Blocks, into: Blocks | None = None, *, algorithm: str = "zstd"
    ) -> R:
        """Undo ``compress``. It needs ``into``, because the outputs' size depends on the data."""
        step = Step(_of_kind(COMPRESS, algorithm), undo=True)
        return self.offload(step, sources, into)

    def checksum(
        self, sources: Blocks, into: Blocks | None = None, *, algorithm: str = "crc32c"
    ) -> R:
        """Compute each source's crc32c or sha256; an output is only the digest."""
        step = Step(_of_kind(CHECKSUM, algorithm), digest_only=True)
        return self.offload(step, sources, into)

    def quantise(
        self,
        sources: Blocks,
        into: Blocks | None = None,
        *,
        algorithm: str = "int8",
        dtype: str | None = None,
        group: int = 128,
        channels: int = 0,
    ) -> R:
        """Quantise to fp8-e4m3, fp8-e5m2, int8 or int4; ``Step`` describes the options.

        Without ``dtype``, an array's own type holds, and plain bytes are bfloat16.
        """
        if dtype is None:
            sources = block_list(sources, name="sources", writable=False, least_bytes=0).owners
            dtype = next((own for _, own in typed(sources) if own in DTYPES), DTYPES[0])
        step = Step(_of_kind(QUANTISE, algorithm), dtype=dtype, group=group, channels=channels)
        return self.offload(step, sources, into)

    def dequantise(
        self, sources: Blocks, into: Blocks | None = None, *, algorithm: str = "int8"
    ) -> R:
        """Undo ``quantise``. Each source records its dtype and scales."""
        step = Step(_of_kind(QUANTISE, algorithm), undo=True)
        return self.offload(step, sources, into)


def _cipher(key: object) -> str:
    if not isinstance(key, bytes) or len(key) not in _CIPHER_OF:
        raise ConfigError("the key is no AES key; pass bytes of length 16 or 32")
    return _CIPHER_OF[len(key)]


def _of_kind(kind: str, algorithm: str) -> str:
    if KIND_OF.get(algorithm) != kind:
        names = ", ".join(name for name in KIND_OF if KIND_OF[name] == kind)
        raise ConfigError(f"cannot {kind} with {algorithm!r}; choose one of {names}")
    return algorithm
