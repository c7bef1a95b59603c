from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable
from typing import ClassVar as _ClassVar, Optional as _Optional

DESCRIPTOR: _descriptor.FileDescriptor

class RecordRequest(_message.Message):
    __slots__ = ("duration_ms", "tenant")
    DURATION_MS_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    duration_ms: int
    tenant: str
    def __init__(self, duration_ms: _Optional[int] = ..., tenant: _Optional[str] = ...) -> None: ...

class RecordResponse(_message.Message):
    __slots__ = ("times_us", "sessions", "opcodes", "block_tokens", "key_counts", "ids", "lost_lookups", "block_bytes", "complete_us")
    TIMES_US_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    OPCODES_FIELD_NUMBER: _ClassVar[int]
    BLOCK_TOKENS_FIELD_NUMBER: _ClassVar[int]
    KEY_COUNTS_FIELD_NUMBER: _ClassVar[int]
    IDS_FIELD_NUMBER: _ClassVar[int]
    LOST_LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_BYTES_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_US_FIELD_NUMBER: _ClassVar[int]
    times_us: _containers.RepeatedScalarFieldContainer[int]
    sessions: _containers.RepeatedScalarFieldContainer[int]
    opcodes: _containers.RepeatedScalarFieldContainer[int]
    block_tokens: _containers.RepeatedScalarFieldContainer[int]
    key_counts: _containers.RepeatedScalarFieldContainer[int]
    ids: bytes
    lost_lookups: int
    block_bytes: int
    complete_us: int
    def __init__(self, times_us: _Optional[_Iterable[int]] = ..., sessions: _Optional[_Iterable[int]] = ..., opcodes: _Optional[_Iterable[int]] = ..., block_tokens: _Optional[_Iterable[int]] = ..., key_counts: _Optional[_Iterable[int]] = ..., ids: _Optional[bytes] = ..., lost_lookups: _Optional[int] = ..., block_bytes: _Optional[int] = ..., complete_us: _Optional[int] = ...) -> None: ...
