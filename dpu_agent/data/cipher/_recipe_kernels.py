"""The header and the sizes of a frame whose steps need no calibration.

A *recipe* here is one word. From the lowest, its bytes are the numbers that a header gives to the
compression, the cipher, the checksum and the quantiser. One bit for the dtype follows, and then
the quantiser's group.
"""

from __future__ import annotations

from typing import Any

from dpu_agent.data.cipher.cipher_state import TaskBlock
from dpu_agent.data.cipher.frame_mark import MAGIC_HIGH, MAGIC_LOW
from kvlane.codecs.quantisation import HEADER_BYTES
from kvlane.codecs.steps import ALGORITHMS, MOST_SHARING, TAG_BYTES
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

NUMBERS = {name: number for number, name in enumerate(("", *ALGORITHMS))}
AES_128, AES_256 = NUMBERS["aes-128-gcm"], NUMBERS["aes-256-gcm"]
ZSTD, LZ4, DEFLATE = NUMBERS["zstd"], NUMBERS["lz4"], NUMBERS["deflate"]
CRC32C, SHA256 = NUMBERS["crc32c"], NUMBERS["sha256"]
E4M3, E5M2, INT8, INT4 = NUMBERS["fp8-e4m3"], NUMBERS["fp8-e5m2"], NUMBERS["int8"], NUMBERS["int4"]
VERSION = 1
ORIGIN_AT, NONCE_AT, BODY_AT = 32, 64, 76
"""Offsets in an encrypted frame. Any other has its body at ``ORIGIN_AT``."""
NO_RECIPE = -1


@kernel
def compression_of(recipe: int) -> int:
    return recipe & 0xFF


@kernel
def cipher_of(recipe: int) -> int:
    return recipe >> 8 & 0xFF


@kernel
def checksum_of(recipe: int) -> int:
    return recipe >> 16 & 0xFF


@kernel
def quantiser_of(recipe: int) -> int:
    return recipe >> 24 & 0xFF


@kernel
def dtype_of(recipe: int) -> int:
    return recipe >> 32 & 1


@kernel
def group_of(recipe: int) -> int:
    return recipe >> 33


@kernel
def codes_end(recipe: int, count: int) -> int:
    """Return the offset of the peaks in a quantised tensor of ``count`` elements."""
    group, bits = group_of(recipe), 4 if quantiser_of(recipe) == INT4 else 8
    check(group > 0)
    return (
        HEADER_BYTES + count // group * ((group * bits + 7) // 8) + (count % group * bits + 7) // 8
    )


@kernel
def quantised_bytes(recipe: int, nbytes: int) -> int:
    """Return a block's size before compression; 0 if quantising would fail, or enlarge it."""
    if not quantiser_of(recipe):
        return nbytes
    count, group = nbytes // 2, group_of(recipe)
    quantised = codes_end(recipe, count) + 2 * ((count + group - 1) // group)
    return quantised if nbytes % 2 == 0 and quantised <= nbytes else 0


@kernel
def is_among(recipe: int, algorithms: int) -> bool:
    """Return whether ``algorithms`` has the bit of each of a recipe's numbers."""
    needed = 1 << compression_of(recipe) | 1 << cipher_of(recipe) | 1 << checksum_of(recipe)
    return bool((needed | 1 << quantiser_of(recipe)) & ~algorithms == 0)


@kernel
def secret_bytes(cipher: int) -> int:
    return 16 if cipher == AES_128 else 32 if cipher == AES_256 else 0


@kernel
def digest_bytes(checksum: int) -> int:
    return 4 if checksum == CRC32C else 32 if checksum == SHA256 else 0


@kernel
def added_bytes(recipe: int) -> int:
    """Return a frame's size without the body."""
    check(recipe != NO_RECIPE)
    around_body = BODY_AT + TAG_BYTES if cipher_of(recipe) else ORIGIN_AT
    return around_body + digest_bytes(checksum_of(recipe))


@kernel
def plain_length(frame: Address[Any]) -> int:
    return int(words_at(frame, 3)[2] & 0xFFFFFFFF)


@kernel
def read_recipe(frame: Address[Any], nbytes: int, key: Address[int]) -> int:
    """Return a block's recipe; ``NO_RECIPE`` unless it is such a frame of the key there."""
    if nbytes < ORIGIN_AT:
        return NO_RECIPE
    head, mark = words_at(frame, 4), words_at(key, 2)
    if head[0] != mark[0] ^ MAGIC_LOW or head[1] != mark[1] ^ MAGIC_HIGH:
        return NO_RECIPE
    quantiser, compression, cipher = (
        head[2] >> 40 & 0xFF,
        head[2] >> 48 & 0xFF,
        head[2] >> 56 & 0xFF,
    )
    checksum, dtype, group = head[3] & 0xFF, head[3] >> 8 & 0xFFFFFF, head[3] >> 32
    is_quantised = quantiser in (E4M3, E5M2, INT8, INT4) and dtype < 2 and 0 < group <= MOST_SHARING
    is_known = (
        head[2] >> 32 & 0xFF == VERSION
        and (is_quantised or quantiser | dtype | group == 0)
        and compression in (0, ZSTD, LZ4, DEFLATE)
        and cipher in (0, AES_128, AES_256)
        and checksum in (0, CRC32C, SHA256)
    )
    numbers = compression | cipher << 8 | checksum << 16 | quantiser << 24
    return int(numbers | dtype << 32 | group << 33) if is_known else NO_RECIPE


@kernel
def write_header(block: TaskBlock) -> None:
    """Write the bytes of a block's frame before ``ORIGIN_AT``."""
    check(0 < block.length <= 0xFFFFFFFF)  # more would change the version
    head, mark = words_at(block.frame, 4), words_at(block.key, 2)
    head[0], head[1] = mark[0] ^ MAGIC_LOW, mark[1] ^ MAGIC_HIGH
    recipe = block.recipe
    head[2] = block.length | VERSION << 32 | quantiser_of(recipe) << 40 | (recipe & 0xFFFF) << 48
    head[3] = checksum_of(recipe) | dtype_of(recipe) << 8 | group_of(recipe) << 32
