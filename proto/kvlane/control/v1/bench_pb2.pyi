from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BenchMove(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    BENCH_MOVE_UNSPECIFIED: _ClassVar[BenchMove]
    BENCH_MOVE_TO_SSD: _ClassVar[BenchMove]
    BENCH_MOVE_AWAY: _ClassVar[BenchMove]
BENCH_MOVE_UNSPECIFIED: BenchMove
BENCH_MOVE_TO_SSD: BenchMove
BENCH_MOVE_AWAY: BenchMove

class HoldBenchRequest(_message.Message):
    __slots__ = ("tenant",)
    TENANT_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    def __init__(self, tenant: _Optional[str] = ...) -> None: ...

class HoldBenchResponse(_message.Message):
    __slots__ = ("namespace", "machine", "link_mbit_per_s")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    LINK_MBIT_PER_S_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    machine: str
    link_mbit_per_s: int
    def __init__(self, namespace: _Optional[str] = ..., machine: _Optional[str] = ..., link_mbit_per_s: _Optional[int] = ...) -> None: ...

class StepBenchRequest(_message.Message):
    __slots__ = ("move", "block_bytes")
    MOVE_FIELD_NUMBER: _ClassVar[int]
    BLOCK_BYTES_FIELD_NUMBER: _ClassVar[int]
    move: BenchMove
    block_bytes: int
    def __init__(self, move: _Optional[_Union[BenchMove, str]] = ..., block_bytes: _Optional[int] = ...) -> None: ...

class TierRoom(_message.Message):
    __slots__ = ("capacity_blocks", "spare_blocks")
    CAPACITY_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    SPARE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    capacity_blocks: int
    spare_blocks: int
    def __init__(self, capacity_blocks: _Optional[int] = ..., spare_blocks: _Optional[int] = ...) -> None: ...

class StepBenchResponse(_message.Message):
    __slots__ = ("memory", "ssd", "work_ns")
    class WorkNsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    MEMORY_FIELD_NUMBER: _ClassVar[int]
    SSD_FIELD_NUMBER: _ClassVar[int]
    WORK_NS_FIELD_NUMBER: _ClassVar[int]
    memory: TierRoom
    ssd: TierRoom
    work_ns: _containers.ScalarMap[int, int]
    def __init__(self, memory: _Optional[_Union[TierRoom, _Mapping]] = ..., ssd: _Optional[_Union[TierRoom, _Mapping]] = ..., work_ns: _Optional[_Mapping[int, int]] = ...) -> None: ...
