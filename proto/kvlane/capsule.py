"""KV command capsules: the bytes of a command and of its response.

A command is one SEND from host to agent, a response one SEND back. All numbers are
little-endian, as in NVMe, whose Key Value command set lends the opcodes. The layout is
drawn byte by byte in docs/internals/protocol.md; the dtypes below are its single source.

    command  = header (64) | key (32) x key_count | descriptor (24) x descriptor_count | step
    response = header (64) | results, by opcode (see ``results_nbytes``)
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum, IntFlag
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import ProtocolError
from kvlane.limits import (
    CAPSULE_VERSION,
    KEY_BYTES,
    MAX_CAPSULE_BYTES,
    MAX_KEYS_PER_CAPSULE,
)

COMMAND_MAGIC = int.from_bytes(b"KVLC", "little")
RESPONSE_MAGIC = int.from_bytes(b"KVLR", "little")
HEADER_BYTES = 64
BOOT_ID_BYTES = 16

HEARTBEAT_KEY = b"kvlane heartbeat".ljust(KEY_BYTES, b"\0")
"""An EXIST of this key alone is a heartbeat: the lane answers it, and counts nothing.
An EXIST that begins with it is a check: its keys do not count as lookups."""
CHAIN_HINT = 1
"""The ``part_offset`` of a check whose further keys are a stretch of a matched chain."""
MAX_HINTED_KEYS = 16_384
"""Chain hints cover so many keys from the start of a chain."""


class Opcode(IntEnum):
    """Commands; the numbers of the NVMe Key Value command set where it has the command."""

    STORE = 0x01
    """Read blocks from the host, and publish them."""
    RETRIEVE = 0x02
    """Write blocks to the host."""
    DELETE = 0x10
    """Remove blocks."""
    EXIST = 0x14
    """Look keys up."""
    MATCH = 0x81
    """Find the longest stored prefix of a chain of keys."""
    OFFLOAD = 0x82
    """Run steps over the host's buffers."""


class CommandFlags(IntFlag):
    """Options of a command."""

    CHECKSUM = 1
    """STORE: compare each descriptor's checksum with the bytes that arrived."""
    PERSISTENT = 2
    """STORE: answer when the blocks survive a crash of the agent; they are never evicted."""
    PART = 4
    """RETRIEVE: fill each buffer with its block's bytes from ``part_offset`` on."""
    STEP = 8
    """RETRIEVE: fill each buffer with a step's output for its block. The step follows the
    descriptors, and has ``part_offset`` bytes."""


NO_FLAGS = CommandFlags(0)
KNOWN_FLAGS = int(CommandFlags.CHECKSUM | CommandFlags.PERSISTENT | CommandFlags.PART)
"""The flags that any command may have. ``STEP`` stands alone, and only in a RETRIEVE."""


class Mark(IntEnum):
    """How a lookup counts in the hit rate: the ``part_offset`` of a MATCH or a check.

    The value 1 is ``CHAIN_HINT``.
    """

    NONE = 0
    """The host lacks the keys of this MATCH."""
    TENTATIVE = 2
    """MATCH: it does not count, because a ``LACK`` follows if the request runs."""
    REFRESH = 3
    """MATCH: it does not count, because the host has these blocks."""
    LACK = 4
    """Check: the host lacks these blocks. They count as the keys of a MATCH."""
    SHARED_LACK = 5
    """Check: like ``LACK``, but another rank gives the same keys to the curve and recordings."""
    REST = 6
    """Check: these keys follow a MATCH that has missed, and count as its misses."""


class CommandStatus(IntEnum):
    """How a whole command ended. Anything but OK means that no key was touched."""

    OK = 0
    """The command was executed."""
    BAD_MAGIC = 1
    """The capsule does not begin with ``KVLC``."""
    BAD_VERSION = 2
    """The version is unknown."""
    BAD_OPCODE = 3
    """The opcode is unknown."""
    BAD_LENGTH = 4
    """Length and counts disagree."""
    BAD_COUNT = 5
    """The count of keys or descriptors is invalid."""
    BAD_SESSION = 6
    """The number is another session's."""
    BAD_FLAGS = 7
    """A flag is unknown."""
    TOO_MANY_IN_FLIGHT = 8
    """The session has no credit left."""
    DRAINING = 9
    """Agents never send it: one that drains refuses new sessions, but serves the open ones."""
    INTERNAL = 10
    """Agents never send it."""
    DENIED = 11
    """The session lacks the permission for this opcode."""
    OVER_QUOTA = 12
    """The tenant has no room for the blocks, or the command waited too long for a quota."""


class KeyStatus(IntEnum):
    """How a command ended for one key."""

    OK = 0
    """Done, or found."""
    EXISTS = 1
    """STORE: an earlier writer has this key, which is a success. Unless the STORE is PERSISTENT,
    that writer's block may still be on its way."""
    NOT_FOUND = 2
    """No tier has the block."""
    NO_SPACE = 3
    """STORE: no room became free in time, or the policy refused the block. RETRIEVE: the block
    found no room in the top tier in time. Both may be tried again."""
    BAD_LENGTH = 4
    """STORE: the block is empty or too long. RETRIEVE: the buffer is shorter than the block, or
    the PART exceeds the block. OFFLOAD: the target is too short."""
    BAD_REGION = 5
    """The range is not inside a region that this session registered under that rkey."""
    CHECKSUM_MISMATCH = 6
    """STORE: the bytes do not match the host's checksum, and the block was not published."""
    ABORTED = 7
    """RETRIEVE: the slot was reused during the transfer, so the buffer may mix two blocks. DELETE:
    the block is gone but may return after a crash. The driver also sets this status for keys
    without a response; such a STORE may or may not have been published. STORE: another writer
    has not ended in time, a DELETE has cancelled it, or a pipeline's result could not be
    written."""
    NOT_PERSISTENT = 8
    """STORE with PERSISTENT: the block would not survive a crash, because the SSD tier is absent,
    full or failed, or replicas are missing."""
    BAD_TAG = 9
    """OFFLOAD: decryption found a wrong tag; the target is unchanged or zeroed."""
    BAD_DATA = 10
    """A job's source is damaged, or it or a stored block has the wrong shape for a step."""
    UNSUPPORTED = 11
    """OFFLOAD: the steps are invalid, or the agent lacks one, or a buffer exceeds its limit.
    RETRIEVE: the agent lacks a custom step that the command or the block names, or the block is
    encrypted for another tenant."""
    STEP_FAILED = 12
    """A custom step has raised an exception, returned no valid length, or not returned in time."""


COMMAND_HEADER = np.dtype(
    {
        "names": [
            "magic",
            "version",
            "opcode",
            "flags",
            "command_id",
            "priority",
            "key_count",
            "session",
            "length",
            "descriptor_count",
            "part_offset",
        ],
        "formats": ["<u4", "u1", "u1", "<u2", "<u4", "u1", "<u2", "<u8", "<u4", "<u2", "<u4"],
        "offsets": [0, 4, 5, 6, 8, 12, 14, 16, 24, 28, 32],
        "itemsize": HEADER_BYTES,
    }
)
"""Bytes 13, 30, 31 and 36 to 39 are reserved, sent as zero and ignored when received."""
TRACE_AT, TRACE_BYTES = 40, 24
"""The header's last bytes hold a sampled command's trace id and span id, and else zeros."""

RESPONSE_HEADER = np.dtype(
    {
        "names": [
            "magic",
            "version",
            "opcode",
            "status",
            "command_id",
            "key_count",
            "session",
            "length",
            "result",
            "boot_id",
        ],
        "formats": ["<u4", "u1", "u1", "<u2", "<u4", "<u2", "<u8", "<u4", "<u4", "V16"],
        "offsets": [0, 4, 5, 6, 8, 12, 16, 24, 28, 32],
        "itemsize": HEADER_BYTES,
    }
)
"""``result``: MATCH, length of the longest stored prefix; others, keys that ended OK or EXISTS."""

DESCRIPTOR = np.dtype(
    [
        ("addr", "<u8"),
        ("rkey", "<u4"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("reserved", "<u4"),  # for a STORE, the position of the block's first token plus 1, or 0
    ]
)
"""The host's buffer for one block: STORE reads from it, RETRIEVE writes to it."""

KEY_RESULT = np.dtype(
    [
        ("status", "u1"),
        ("reserved", "V3"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("generation", "<u4"),
    ]
)
"""One key's result of STORE or RETRIEVE; ``checksum`` is the CRC-32 of the stored bytes."""

KeyArray = NDArray[np.uint8]
"""Shape (n, 32), C-contiguous."""

_HAS_DESCRIPTORS = frozenset({Opcode.STORE, Opcode.RETRIEVE, Opcode.OFFLOAD})
_OPCODES = frozenset(int(op) for op in Opcode)


def results_nbytes(opcode: int, key_count: int) -> int:
    """Bytes after the response header: records (STORE, RETRIEVE), one status byte a key
    padded to 4 (EXIST, DELETE), or nothing (MATCH)."""
    if opcode in _HAS_DESCRIPTORS:
        return key_count * KEY_RESULT.itemsize
    if opcode in (Opcode.EXIST, Opcode.DELETE):
        return (key_count + 3) & ~3
    return 0


@dataclass(frozen=True, slots=True)
class Command:
    """A parsed command; ``keys`` and ``descriptors`` are views of the received bytes."""

    opcode: Opcode
    command_id: int
    session: int
    flags: CommandFlags
    priority: int
    """Reserved for scheduling; agents accept any value and ignore it."""
    part_offset: int
    """The offset in each block at which a RETRIEVE with PART starts."""
    keys: KeyArray
    descriptors: Any
    """``recarray`` of DESCRIPTOR, one a key, or empty."""


@dataclass(frozen=True, slots=True)
class Response:
    """A parsed response."""

    opcode: int
    status: CommandStatus
    command_id: int
    session: int
    result: int
    boot_id: bytes
    results: Any
    """``recarray`` of KEY_RESULT (STORE, RETRIEVE), uint8 array (EXIST, DELETE), or empty."""


class CapsuleError(ProtocolError):
    """An invalid command capsule. The attributes go into the response that refuses it."""

    def __init__(self, status: CommandStatus, command_id: int, opcode: int, text: str) -> None:
        self.status = status
        self.command_id = command_id
        self.opcode = opcode
        super().__init__(text)


def command_nbytes(key_count: int, descriptor_count: int) -> int:
    """Length of a command capsule."""
    return HEADER_BYTES + key_count * KEY_BYTES + descriptor_count * DESCRIPTOR.itemsize


def emit_command(  # noqa: PLR0913 - a parameter is a field of the header
    out: NDArray[np.uint8],
    *,
    opcode: Opcode,
    command_id: int,
    session: int,
    keys: KeyArray,
    descriptors: Any = None,
    flags: CommandFlags = NO_FLAGS,
    priority: int = 0,
    part_offset: int = 0,
) -> int:
    """Write a command into ``out`` and return its length.

    Raises ``ProtocolError`` if it does not fit, or the number of keys or descriptors is wrong.
    """
    key_count = len(keys)
    descriptor_count = 0 if descriptors is None else len(descriptors)
    if descriptor_count != (key_count if opcode in _HAS_DESCRIPTORS else 0):
        raise ProtocolError(
            f"{descriptor_count} descriptors with {key_count} keys; STORE and RETRIEVE take "
            f"one for each key, other commands none"
        )
    if not 0 < key_count <= MAX_KEYS_PER_CAPSULE:
        raise ProtocolError(
            f"{key_count} keys in one command; 1 to {MAX_KEYS_PER_CAPSULE} fit a capsule"
        )
    length = command_nbytes(key_count, descriptor_count)
    if length > len(out):
        raise ProtocolError(f"a command of {length} bytes in a buffer of {len(out)}")
    out[:HEADER_BYTES] = 0
    header = out[:HEADER_BYTES].view(COMMAND_HEADER)[0]
    header["magic"] = COMMAND_MAGIC
    header["version"] = CAPSULE_VERSION
    header["opcode"] = opcode
    header["flags"] = flags
    header["command_id"] = command_id
    header["priority"] = priority
    header["key_count"] = key_count
    header["session"] = session
    header["length"] = length
    header["descriptor_count"] = descriptor_count
    header["part_offset"] = part_offset
    end = HEADER_BYTES + key_count * KEY_BYTES
    out[HEADER_BYTES:end] = keys.reshape(-1)
    if descriptor_count:
        out[end:length] = np.ascontiguousarray(descriptors).view(np.uint8).reshape(-1)
    return length


def descriptors_in(capsule: NDArray[np.uint8]) -> NDArray[Any]:
    """Return the descriptors of a command that this process has written, without any check."""
    count = int(capsule[:HEADER_BYTES].view(COMMAND_HEADER)[0]["descriptor_count"])
    return np.frombuffer(capsule.data, DESCRIPTOR, count, HEADER_BYTES + count * KEY_BYTES)


def parse_command(data: NDArray[np.uint8]) -> Command:
    """Parse a command, or raise ``CapsuleError`` with the status to answer."""
    if len(data) < HEADER_BYTES:
        raise CapsuleError(
            CommandStatus.BAD_LENGTH, 0, 0, f"a command of {len(data)} bytes has no header"
        )
    header = data[:HEADER_BYTES].view(COMMAND_HEADER)[0]
    command_id, opcode = int(header["command_id"]), int(header["opcode"])
    key_count, descriptor_count = int(header["key_count"]), int(header["descriptor_count"])

    def refuse(status: CommandStatus, text: str) -> CapsuleError:
        return CapsuleError(status, command_id, opcode, text)

    if header["magic"] != COMMAND_MAGIC:
        raise refuse(CommandStatus.BAD_MAGIC, f"magic 0x{int(header['magic']):08x} is not KVLC")
    if header["version"] != CAPSULE_VERSION:
        raise refuse(
            CommandStatus.BAD_VERSION,
            f"capsule version {int(header['version'])}, this agent speaks {CAPSULE_VERSION}",
        )
    if opcode not in _OPCODES:
        raise refuse(CommandStatus.BAD_OPCODE, f"opcode 0x{opcode:02x} is unknown")
    flags = int(header["flags"])
    has_step = opcode == Opcode.RETRIEVE and flags == CommandFlags.STEP
    step_bytes = int(header["part_offset"]) * has_step
    if flags & ~KNOWN_FLAGS and not step_bytes:
        raise refuse(CommandStatus.BAD_FLAGS, f"unknown flags 0x{flags:04x}")
    wanted = key_count if opcode in _HAS_DESCRIPTORS else 0
    if not 0 < key_count <= MAX_KEYS_PER_CAPSULE or descriptor_count != wanted:
        raise refuse(
            CommandStatus.BAD_COUNT,
            f"{key_count} keys with {descriptor_count} descriptors for opcode 0x{opcode:02x}",
        )
    length = command_nbytes(key_count, descriptor_count) + step_bytes
    if int(header["length"]) != length or len(data) != length or length > MAX_CAPSULE_BYTES:
        raise refuse(
            CommandStatus.BAD_LENGTH,
            f"header says {int(header['length'])} bytes, the counts {length}, {len(data)} came",
        )
    end = HEADER_BYTES + key_count * KEY_BYTES
    return Command(
        opcode=Opcode(opcode),
        command_id=command_id,
        session=int(header["session"]),
        flags=CommandFlags(flags),
        priority=int(header["priority"]),
        part_offset=int(header["part_offset"]),
        keys=data[HEADER_BYTES:end].reshape(key_count, KEY_BYTES),
        descriptors=data[end : length - step_bytes].view(DESCRIPTOR).view(np.recarray),
    )


def emit_response(
    out: NDArray[np.uint8],
    *,
    opcode: int,
    status: CommandStatus,
    command_id: int,
    session: int,
    boot_id: bytes,
    result: int = 0,
    results: Any = None,
) -> int:
    """Write a response into ``out`` and return its length.

    ``results`` is an array of KEY_RESULT records or of status bytes, as the opcode has it.
    """
    key_count = 0 if results is None else len(results)
    length = HEADER_BYTES + results_nbytes(opcode, key_count)
    out[:length] = 0
    header = out[:HEADER_BYTES].view(RESPONSE_HEADER)[0]
    header["magic"] = RESPONSE_MAGIC
    header["version"] = CAPSULE_VERSION
    header["opcode"] = opcode
    header["status"] = status
    header["command_id"] = command_id
    header["key_count"] = key_count
    header["session"] = session
    header["length"] = length
    header["result"] = result
    header["boot_id"] = np.void(boot_id)
    if key_count:
        body = np.ascontiguousarray(results).view(np.uint8).reshape(-1)
        out[HEADER_BYTES : HEADER_BYTES + len(body)] = body
    return length


def parse_response(data: NDArray[np.uint8]) -> Response:
    """Parse a response, or raise ``ProtocolError``."""
    if len(data) < HEADER_BYTES:
        raise ProtocolError(f"a response of {len(data)} bytes has no header")
    header = data[:HEADER_BYTES].view(RESPONSE_HEADER)[0]
    if header["magic"] != RESPONSE_MAGIC or header["version"] != CAPSULE_VERSION:
        raise ProtocolError(
            f"not a response of version {CAPSULE_VERSION}: magic 0x{int(header['magic']):08x}, "
            f"version {int(header['version'])}"
        )
    opcode, key_count = int(header["opcode"]), int(header["key_count"])
    length = HEADER_BYTES + results_nbytes(opcode, key_count)
    if int(header["length"]) != length or len(data) != length:
        raise ProtocolError(
            f"response says {int(header['length'])} bytes, its counts {length}, {len(data)} came"
        )
    try:
        status = CommandStatus(int(header["status"]))
    except ValueError as error:
        raise ProtocolError(f"unknown command status {int(header['status'])}") from error
    body = data[HEADER_BYTES:length]
    results: Any = body[:key_count]
    if opcode in _HAS_DESCRIPTORS:
        results = body.view(KEY_RESULT).view(np.recarray)
    return Response(
        opcode=opcode,
        status=status,
        command_id=int(header["command_id"]),
        session=int(header["session"]),
        result=int(header["result"]),
        boot_id=header["boot_id"].tobytes(),
        results=results,
    )
