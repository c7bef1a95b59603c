"""PSP's master keys, and the SPIs and keys that a receiver derives from them for its peers."""

from __future__ import annotations

import secrets
import struct
from dataclasses import dataclass, field

from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.cmac import CMAC

from kvlane.base.seams import Clock
from kvlane.errors import VerbsError

MASTER_BIT = 1 << 31
"""The bit of an SPI that selects the master key."""
ROTATION_NS = 24 * 3600 * 10**9
_MASTER_BYTES = 32
_VERSION = 0
_GRANT = struct.Struct(">BI16s")


@dataclass(frozen=True, slots=True)
class PspGrant:
    """The SPI and key that a queue pair's peer must send with."""

    spi: int
    key: bytes = field(repr=False)

    def pack(self) -> bytes:
        """Return the value of ``QpEndpoint.psp``: PSP version, SPI and key."""
        return _GRANT.pack(_VERSION, self.spi, self.key)

    @classmethod
    def unpack(cls, packed: bytes) -> PspGrant:
        """Read a peer's ``QpEndpoint.psp``, or raise ``VerbsError``."""
        if len(packed) == _GRANT.size:
            version, spi, key = _GRANT.unpack(packed)
            if version == _VERSION and spi & ~MASTER_BIT:
                return cls(spi, key)
        raise VerbsError(
            "the peer's PSP parameters are malformed or of an unknown version; "
            "run the same kvlane release at both ends"
        )


def derive_key(master: bytes, spi: int) -> bytes:
    """Derive a version 0 key: the CMAC of counter, label, SPI and bit count (NIST SP 800-108)."""
    mac = CMAC(AES(master))
    mac.update(struct.pack(">I4sII", 1, b"Pv0", spi, 128))
    return mac.finalize()


class MasterKeys:
    """A NIC's two master keys. The active one never gives the same SPI twice."""

    def __init__(self, max_qps: int, clock: Clock) -> None:
        self._max_qps = max_qps
        self._clock = clock
        self._masters = [secrets.token_bytes(_MASTER_BYTES) for _ in range(2)]
        self._active = self._serial = 0
        self._since = clock()

    def rotate(self) -> None:
        """Replace the inactive master key and make it the active one."""
        self._active ^= 1
        self._masters[self._active] = secrets.token_bytes(_MASTER_BYTES)
        self._serial, self._since = 0, self._clock()

    def grant(self, index: int) -> PspGrant:
        """Make a key whose SPI ends in a queue pair's index; first rotate if that is due."""
        used_up = (self._serial + 1) * self._max_qps >= MASTER_BIT
        if used_up or self._clock() - self._since >= ROTATION_NS:
            self.rotate()
        self._serial += 1
        spi = self._active * MASTER_BIT + self._serial * self._max_qps + index
        return PspGrant(spi, derive_key(self._masters[self._active], spi))
