"""The cipher's stage: AES-XTS over units, by OpenSSL."""

from __future__ import annotations

from emulator.engines.state import MAX_DEKS, Dek, Engines, Mkey, dek_at
from emulator.roce._memory_kernels import add_wrapping
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import stack_words
from kvlane.kernels.native.records import NULL, Address

AES_BYTES = 16
ANY_START = -1
"""The start of a peer's READ, of which a request may be any part."""


@kernel
def dek_of(engines: Engines, mkey: Mkey) -> Dek:
    """Return the entry of an mkey's key, which may since be another's."""
    return dek_at(engines.deks, mkey.dek % MAX_DEKS)


@kernel
def may_end(mkey: Mkey, start: int, end: int) -> bool:
    """Whether a message may end at a position of the cipher (mlx5dv_wr_set_mkey_crypto(3))."""
    rest = end % mkey.unit_bytes
    excess = (end - start) % AES_BYTES
    if start == ANY_START:  # the excess from the better of two neighbouring units
        excess = min(rest % AES_BYTES, (rest + mkey.unit_bytes) % AES_BYTES)
    return bool(rest == 0 or (excess == 0 and AES_BYTES <= rest <= mkey.unit_bytes - AES_BYTES))


@kernel
def run_cipher(
    engines: Engines,
    mkey: Mkey,
    number: int,
    source: Address[bytes],
    nbytes: int,
    target: Address[bytes],
) -> bool:
    """Convert units from the one with ``number`` on; return False if the last is too short."""
    dek = dek_of(engines, mkey)
    check(dek.number == mkey.dek)
    encrypts = (engines.is_outward != 0) == (mkey.encrypts_on_tx != 0)
    context = dek.encryptor if encrypts else dek.decryptor
    begin = engines.EVP_EncryptInit if encrypts else engines.EVP_DecryptInit
    tweak = stack_words(2)
    for offset in range(0, nbytes, mkey.unit_bytes):
        unit_bytes = min(int(mkey.unit_bytes), nbytes - offset)
        if unit_bytes < AES_BYTES:
            return False
        tweak[0] = add_wrapping(int(mkey.tweak_low), number + offset // mkey.unit_bytes)
        tweak[1] = add_wrapping(int(mkey.tweak_high), int(mkey.tweak_low < 0 <= tweak[0]))
        call(begin, context, NULL, NULL, tweak.ctypes.data)
        call(engines.EVP_Cipher, context, target + offset, source + offset, unit_bytes)
    return True
