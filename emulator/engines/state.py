"""The records of the engines, and their limits.

An **mkey** is an indirect memory key. Up to three **stages** lie between its layout and the wire.
Addresses in it count bytes on the wire, and its units and blocks count from its address 0.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag
from typing import Any

import numpy as np
from numpy.typing import NDArray

from emulator.roce.state import MAX_INLINE_BYTES, MAX_SGE, Nic
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of, field

MAX_ENTRIES = MAX_SGE
"""The entries of a layout. A card takes as many, in 512 inline bytes."""
MAX_DEKS = 4096
BLOCK_SIZES = (512, 520, 4048, 4096, 4160)
"""The bytes of a cipher's unit or a signed block, by ``mlx5dv_block_size``."""
MAX_SPAN_BYTES = 1 << 56
"""The most that a layout's entries and skips may add up to, so that no position overflows."""
MAX_STAGES = 3
CARRY_BYTES = max(BLOCK_SIZES) + 8
AHEAD_BYTES = 32 << 10
"""So many bytes of an outgoing message pass the stages at once."""
WORK_BYTES = 64 << 10
"""Room for those, and for a block more at each end of each stage."""
RING_BYTES = 256 << 10
MEMORY, WIRE = 0, 1
"""The two domains, as indices of a signature's settings."""
AUTOMATIC_COPY = -1
NEXT_BLOCK = -1


class MkeyFlags(IntFlag):
    """The options of an mkey (``mlx5dv_mkey_init_attr_flags``)."""

    INDIRECT = 1
    BLOCK_SIGNATURE = 2
    CRYPTO = 4
    REMOTE_INVALIDATE = 16


class Setter(IntFlag):
    """The parts that a configuration sets. The others stay."""

    ACCESS = 1
    LAYOUT = 2
    SIGNATURE = 4
    CRYPTO = 8
    RESET_SIGNATURE = 16


class Signature(IntEnum):
    """The kinds of field after a block."""

    NONE = 0
    CRC32 = 1
    CRC32C = 2
    CRC64 = 3
    T10DIF_CRC = 4
    T10DIF_CSUM = 5


class DifFlags(IntFlag):
    """The options of T10-DIF (``mlx5dv_sig_t10dif_flags``)."""

    REF_REMAP = 1
    APP_ESCAPE = 2
    APP_REF_ESCAPE = 4


class BadField(IntEnum):
    """The parts of a field that may be wrong (``mlx5dv_mkey_err_type``)."""

    NONE = 0
    GUARD = 1
    REF_TAG = 2
    APP_TAG = 3


class Stage(IntEnum):
    """The kinds of stage. One with fields is a bit mask of its domains."""

    CIPHER = 0
    MEMORY_FIELDS = 1
    WIRE_FIELDS = 2
    BOTH_FIELDS = 3


class Refusal(IntEnum):
    """The reasons for which an mkey fails a request."""

    NONE = 0
    DOMAIN = 1
    """The mkey belongs to another protection domain."""
    UNCONFIGURED = 2
    ACCESS = 3
    RANGE = 4
    NO_CRYPTO = 5
    """An mkey with ``CRYPTO`` has no settings for it."""
    LOST_DEK = 6
    """Its key was destroyed, or belongs to another protection domain."""
    KEY_TAG = 7
    START = 8
    """A message begins within a unit or a block."""
    LENGTH = 9
    """A message ends where AES-XTS cannot."""
    ENTRY = 10
    """The region of the layout's entry ``refused_entry`` does not allow the use."""
    ORDER = 11
    """The cipher would lie between fields in both domains."""
    COPY_MASK = 12
    """There is a copy mask, but the domains differ."""
    NOT_INVALIDATED = 13
    """A peer invalidates an mkey without ``REMOTE_INVALIDATE``."""
    ATOMIC = 14
    """The word of an atomic passes a stage, or lies in two entries."""
    SETTINGS = 15
    """A configuration has a value that no library passes."""


_FOR_EACH_DOMAIN = ("i8", (2,))
_FOR_EACH_ENTRY = ("i8", (MAX_ENTRIES,))
_FOR_EACH_STAGE = ("i8", (MAX_STAGES,))


class MkeySettings:
    """The settings of a configuration. The SGEs of its WQE are the entries of the layout."""

    setters: int  # Setter
    access: int
    repeats: int  # the rounds over the entries; 1 for a list
    skips: NDArray[np.int64] = field(_FOR_EACH_ENTRY)  # the bytes between an entry's rounds
    dek: int  # the number of the key
    key_tag: int  # its eight bytes in host order
    unit_bytes: int
    tweak_low: int
    tweak_high: int
    encrypts_on_tx: int
    signs_first: int  # SIGNATURE_BEFORE_CRYPTO_ON_TX
    check_mask: int
    copy_mask: int  # or AUTOMATIC_COPY
    signature: NDArray[np.int64] = field(_FOR_EACH_DOMAIN)  # Signature
    block_bytes: NDArray[np.int64] = field(_FOR_EACH_DOMAIN)
    has_seed: NDArray[np.int64] = field(_FOR_EACH_DOMAIN)  # 1 for all ones
    app_tag: NDArray[np.int64] = field(_FOR_EACH_DOMAIN)
    ref_tag: NDArray[np.int64] = field(_FOR_EACH_DOMAIN)
    dif_flags: NDArray[np.int64] = field(_FOR_EACH_DOMAIN)


MKEY_SETTINGS = dtype_of(MkeySettings)
assert MKEY_SETTINGS.itemsize <= MAX_INLINE_BYTES


class Mkey(MkeySettings):
    """An mkey with its current settings. ``setters`` has the parts that are set."""

    entry_count: int
    entry_addr: NDArray[np.int64] = field(_FOR_EACH_ENTRY)
    entry_bytes: NDArray[np.int64] = field(_FOR_EACH_ENTRY)
    entry_lkey: NDArray[np.int64] = field(_FOR_EACH_ENTRY)
    # These follow from the settings.
    round_bytes: int
    wire_length: int
    stage_count: int
    stage_kind: NDArray[np.int64] = field(_FOR_EACH_STAGE)  # from memory to wire
    data_bytes: NDArray[np.int64] = field(_FOR_EACH_STAGE)  # of a unit or block
    memory_bytes: NDArray[np.int64] = field(_FOR_EACH_STAGE)  # the same with the memory's field
    wire_bytes: NDArray[np.int64] = field(_FOR_EACH_STAGE)
    memory_length: NDArray[np.int64] = field(_FOR_EACH_STAGE)  # of all bytes on the memory's side
    copied_mask: int
    # No configuration changes these.
    options: int  # MkeyFlags
    pd: int
    refusal: int  # the latest
    refused_entry: int
    bad_field: int  # this and the next three are the first error since the last check
    actual: int
    expected: int
    bad_offset: int
    spoiled_message: int  # the latest that a fault has chosen, or 0
    spoiled_stage: int
    spoiled_block: int  # or NEXT_BLOCK


MKEY = dtype_of(Mkey)
CONFIGURED_BYTES = int(MKEY.fields["options"][1]) if MKEY.fields else 0
"""The start of an ``Mkey`` that configurations decide."""


class Dek:
    """A data encryption key."""

    number: int  # 0 = a free entry; else its index plus a multiple of MAX_DEKS
    pd: int
    has_tag: int
    tag: int
    encryptor: Address[Any]  # an EVP_CIPHER_CTX
    decryptor: Address[Any]


class Inflow:
    """The state of an incoming message: for each stage, the start of a block that is not whole."""

    start: int  # of the message, on the wire
    position: NDArray[np.int64] = field(_FOR_EACH_STAGE)  # of that block, in the stage's input
    filled: NDArray[np.int64] = field(_FOR_EACH_STAGE)
    memory_position: int
    carried: NDArray[np.uint8] = field(("u1", (MAX_STAGES * CARRY_BYTES,)))


class Engines:
    """State of the engines of one NIC."""

    nic: Address[Nic]
    deks: Address[Dek]
    EVP_EncryptInit: Address[Function]
    EVP_DecryptInit: Address[Function]
    EVP_Cipher: Address[Function]
    crc16_t10dif: Address[Function]
    crc32_ieee: Address[Function]
    crc32_iscsi: Address[Function]
    crc64_rocksoft_refl: Address[Function]
    memory: Address[Any]  # context of the next function
    finish_writes: Address[Function]  # frees the sources of ``Nic.foreign_write``, or NULL
    is_outward: int  # this and the next four describe the bytes that pass the stages now
    message: int  # a number that tells it from the other messages under way
    new_from: int  # the part of a stage's input that no earlier packet has covered
    new_to: int
    has_bad_field: int
    spoils: int  # the coming messages with fields whose first block gets a wrong bit
    trial: Address[Mkey]  # a configuration before it takes effect
    work: Address[bytes]  # twice WORK_BYTES for outgoing bytes, and once for incoming ones
    ready_message: int  # this and the next three describe outgoing bytes after the stages
    ready_position: int
    ready_at: Address[bytes]
    ready_bytes: int
    ring: Address[bytes]  # incoming bytes on their way to memory
    ring_used: int


DEK, INFLOW, ENGINES = map(dtype_of, (Dek, Inflow, Engines))

settings_at = accessor(MkeySettings)
mkey_at = accessor(Mkey)
dek_at = accessor(Dek)
inflow_at = accessor(Inflow)
engines_at = accessor(Engines)
