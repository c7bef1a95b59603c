"""NVMe commands, completions and statuses, and the transports' headers."""

from __future__ import annotations

import struct
from enum import IntEnum
from typing import NamedTuple

from kvlane.errors import ProtocolError

COMMAND = struct.Struct("<BBHI8s8xQQIIII8s")
COMPLETION = struct.Struct("<QHHHH")
"""Result, head of the submission queue, queue id, command id, and the status shifted by one."""
CONNECT_DATA = struct.Struct("<16sH238x256s256s256x")
"""Host id, controller id, the subsystem's NQN and the host's."""
FABRICS = 0x7F
USES_SGL, FUSED_AND_POINTER_BITS = 0x40, 0b1100_0011
NEW_CONTROLLER = 0xFFFF
NEEDS_AUTHENTICATION = 1 << 17
DO_NOT_RETRY = 1 << 14
ONLY_IF_PRESENT, ONLY_IF_ABSENT = 1 << 8, 1 << 9
CHAP_PROTOCOL = 0xE9_01_01_00
"""Dword 10 of Authentication Send and Receive (Base 8.13.1)."""

IN_CAPSULE, KEYED, KEYED_INVALIDATING, BY_TRANSPORT = 0x01, 0x40, 0x4F, 0x5A
"""The types of SGL descriptors."""


class Fabrics(IntEnum):
    """The types of fabrics commands (Base 6)."""

    PROPERTY_SET = 0x00
    CONNECT = 0x01
    PROPERTY_GET = 0x04
    AUTHENTICATION_SEND = 0x05
    AUTHENTICATION_RECEIVE = 0x06


class Admin(IntEnum):
    """The opcodes of admin commands (Base 5)."""

    GET_LOG_PAGE = 0x02
    IDENTIFY = 0x06
    ABORT = 0x08
    SET_FEATURES = 0x09
    GET_FEATURES = 0x0A
    EVENT_REQUEST = 0x0C
    KEEP_ALIVE = 0x18


class Kv(IntEnum):
    """The opcodes of I/O commands (KV 3.2)."""

    FLUSH = 0x00
    STORE = 0x01
    RETRIEVE = 0x02
    LIST = 0x06
    DELETE = 0x10
    EXIST = 0x14


class Property(IntEnum):
    """The offsets of a controller's properties (Base 3.1.3)."""

    CAPABILITIES = 0x00
    VERSION = 0x08
    CONFIGURATION = 0x14
    STATUS = 0x1C


class Status(IntEnum):
    """The type and code of a command's status (Base 3.3.3.2.1)."""

    OK = 0x000
    INVALID_OPCODE = 0x001
    """The opcode is unknown, the profile lacks it, or a Flush names a cache."""
    INVALID_FIELD = 0x002
    INTERNAL_ERROR = 0x006
    """SSDs, replicas or nodes have failed or are late. Try again; a Store or Delete may have taken
    effect."""
    INVALID_NAMESPACE = 0x00B
    """The namespace does not exist, or does not list the host."""
    SEQUENCE_ERROR = 0x00C
    SGL_LENGTH_INVALID = 0x00F
    SGL_TYPE_INVALID = 0x011
    SGL_OFFSET_INVALID = 0x016
    TRANSIENT_TRANSPORT_ERROR = 0x022
    """The data digest was wrong, and nothing has changed."""
    CAPACITY_EXCEEDED = 0x081
    """There is no space or quota."""
    NAMESPACE_NOT_READY = 0x082
    """The agent drains, is fenced or has no free session, or a driver uses the namespace with
    other fields."""
    INVALID_VALUE_SIZE = 0x085
    """The value has a wrong length."""
    INVALID_KEY_SIZE = 0x086
    """The key has a wrong length."""
    KEY_DOES_NOT_EXIST = 0x087
    """The key has no value."""
    UNRECOVERED_ERROR = 0x088
    """The stored value cannot be decoded."""
    KEY_EXISTS = 0x089
    """The key has a value, and the Store demands its absence."""
    EVENT_REQUEST_LIMIT = 0x105
    INVALID_LOG_PAGE = 0x109
    FEATURE_NOT_SAVEABLE = 0x10D
    INCOMPATIBLE_FORMAT = 0x180
    CONTROLLER_BUSY = 0x181
    """Connect: the agent drains, or has no free controller."""
    INVALID_PARAMETERS = 0x182
    """Connect: the NQN or another parameter is wrong."""
    INVALID_HOST = 0x184
    """Connect: the host is not admitted."""
    AUTHENTICATION_REQUIRED = 0x191
    """The host has not authenticated."""


MAY_PASS = frozenset(
    {
        Status.OK,
        Status.INTERNAL_ERROR,
        Status.TRANSIENT_TRANSPORT_ERROR,
        Status.NAMESPACE_NOT_READY,
        Status.CONTROLLER_BUSY,
    }
)
"""The statuses without ``DO_NOT_RETRY``."""


class NvmeStatusError(ProtocolError):
    """An NVMe command has ended with another status than OK."""

    def __init__(self, status: int, result: int = 0) -> None:
        super().__init__(status, result)
        self.status, self.result = status, result

    def __str__(self) -> str:
        name = Status(self.status).name if self.status in list(Status) else "unknown"
        return f"the NVMe command has ended with status {self.status:#x}, {name}"


class NvmeCommand(NamedTuple):
    """The 64 bytes of a submission queue entry (Base 3.3.3.1)."""

    opcode: int
    flags: int = USES_SGL
    id: int = 0
    nsid: int = 0
    """A fabrics command has its type in the lowest byte."""
    key_low: bytes = b""
    address: int = 0
    descriptor: int = 0
    """The second half of the SGL descriptor: length, key and type."""
    dword10: int = 0
    dword11: int = 0
    dword12: int = 0
    dword13: int = 0
    key_high: bytes = b""


class Pdu(IntEnum):
    """The types of NVMe/TCP's protocol data units (TCP 3.6.1)."""

    IC_REQUEST = 0
    IC_RESPONSE = 1
    HOST_TERMINATION = 2
    TERMINATION = 3
    COMMAND = 4
    RESPONSE = 5
    HOST_DATA = 6
    DATA = 7
    READY_TO_TRANSFER = 9


class Fatal(IntEnum):
    """The fatal error statuses of a C2HTermReq (TCP 3.6.2.5)."""

    INVALID_HEADER_FIELD = 1
    SEQUENCE_ERROR = 2
    HEADER_DIGEST_ERROR = 3
    DATA_OUT_OF_RANGE = 4
    DATA_LIMIT_EXCEEDED = 5
    UNSUPPORTED_PARAMETER = 6


PDU_HEADER = struct.Struct("<BBBBI")
"""Type, flags, the header's length, the offset of the data, and the whole length."""
IC_FIELDS = struct.Struct("<HBBI112x")
"""Format version, alignment of data, digests, and the most R2Ts or the longest data of a PDU."""
DATA_FIELDS = struct.Struct("<HHII4x")
"""Command id, transfer tag, offset and length, of data PDUs and R2Ts."""
HEADER_DIGEST, DATA_DIGEST, LAST_PDU = 1, 2, 4
DIGEST_BYTES = 4

RDMA_REQUEST = struct.Struct("<HHHHH22x")
"""Private data of a connection: format, queue id, both queue sizes, controller id (RDMA 3.3)."""
RDMA_REPLY = struct.Struct("<HH28x")
