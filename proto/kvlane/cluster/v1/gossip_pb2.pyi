from kvlane.control.v1 import control_pb2 as _control_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class MemberState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MEMBER_STATE_UNSPECIFIED: _ClassVar[MemberState]
    MEMBER_STATE_ALIVE: _ClassVar[MemberState]
    MEMBER_STATE_SUSPECT: _ClassVar[MemberState]
    MEMBER_STATE_DEAD: _ClassVar[MemberState]
    MEMBER_STATE_LEFT: _ClassVar[MemberState]
MEMBER_STATE_UNSPECIFIED: MemberState
MEMBER_STATE_ALIVE: MemberState
MEMBER_STATE_SUSPECT: MemberState
MEMBER_STATE_DEAD: MemberState
MEMBER_STATE_LEFT: MemberState

class Member(_message.Message):
    __slots__ = ("address", "boot", "incarnation", "state", "accuser", "capacity_blocks", "zone", "draining", "control", "events", "events_replay", "started_ms", "block_bytes", "files_id", "shared_sums", "capacity_bytes")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    ACCUSER_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    CONTROL_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_REPLAY_FIELD_NUMBER: _ClassVar[int]
    STARTED_MS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_BYTES_FIELD_NUMBER: _ClassVar[int]
    FILES_ID_FIELD_NUMBER: _ClassVar[int]
    SHARED_SUMS_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    address: str
    boot: int
    incarnation: int
    state: MemberState
    accuser: int
    capacity_blocks: int
    zone: str
    draining: bool
    control: str
    events: str
    events_replay: str
    started_ms: int
    block_bytes: int
    files_id: int
    shared_sums: _containers.RepeatedScalarFieldContainer[int]
    capacity_bytes: int
    def __init__(self, address: _Optional[str] = ..., boot: _Optional[int] = ..., incarnation: _Optional[int] = ..., state: _Optional[_Union[MemberState, str]] = ..., accuser: _Optional[int] = ..., capacity_blocks: _Optional[int] = ..., zone: _Optional[str] = ..., draining: bool = ..., control: _Optional[str] = ..., events: _Optional[str] = ..., events_replay: _Optional[str] = ..., started_ms: _Optional[int] = ..., block_bytes: _Optional[int] = ..., files_id: _Optional[int] = ..., shared_sums: _Optional[_Iterable[int]] = ..., capacity_bytes: _Optional[int] = ...) -> None: ...

class Packet(_message.Message):
    __slots__ = ("sender", "boot", "rumors", "number", "receiver", "wants_all", "unmoved", "asked_members", "ping", "ack", "ping_request", "nack", "push_pull", "changes", "position", "where", "holders", "holds", "found", "attach", "fetch", "remove", "offer", "purge")
    SENDER_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    RUMORS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_FIELD_NUMBER: _ClassVar[int]
    WANTS_ALL_FIELD_NUMBER: _ClassVar[int]
    UNMOVED_FIELD_NUMBER: _ClassVar[int]
    ASKED_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    PING_FIELD_NUMBER: _ClassVar[int]
    ACK_FIELD_NUMBER: _ClassVar[int]
    PING_REQUEST_FIELD_NUMBER: _ClassVar[int]
    NACK_FIELD_NUMBER: _ClassVar[int]
    PUSH_PULL_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    WHERE_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ATTACH_FIELD_NUMBER: _ClassVar[int]
    FETCH_FIELD_NUMBER: _ClassVar[int]
    REMOVE_FIELD_NUMBER: _ClassVar[int]
    OFFER_FIELD_NUMBER: _ClassVar[int]
    PURGE_FIELD_NUMBER: _ClassVar[int]
    sender: str
    boot: int
    rumors: _containers.RepeatedScalarFieldContainer[bytes]
    number: int
    receiver: int
    wants_all: bool
    unmoved: int
    asked_members: int
    ping: bool
    ack: bool
    ping_request: str
    nack: bool
    push_pull: bool
    changes: Changes
    position: Position
    where: bytes
    holders: Holders
    holds: bytes
    found: bytes
    attach: Attach
    fetch: bytes
    remove: bytes
    offer: Offer
    purge: bytes
    def __init__(self, sender: _Optional[str] = ..., boot: _Optional[int] = ..., rumors: _Optional[_Iterable[bytes]] = ..., number: _Optional[int] = ..., receiver: _Optional[int] = ..., wants_all: bool = ..., unmoved: _Optional[int] = ..., asked_members: _Optional[int] = ..., ping: bool = ..., ack: bool = ..., ping_request: _Optional[str] = ..., nack: bool = ..., push_pull: bool = ..., changes: _Optional[_Union[Changes, _Mapping]] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., where: _Optional[bytes] = ..., holders: _Optional[_Union[Holders, _Mapping]] = ..., holds: _Optional[bytes] = ..., found: _Optional[bytes] = ..., attach: _Optional[_Union[Attach, _Mapping]] = ..., fetch: _Optional[bytes] = ..., remove: _Optional[bytes] = ..., offer: _Optional[_Union[Offer, _Mapping]] = ..., purge: _Optional[bytes] = ...) -> None: ...

class Changes(_message.Message):
    __slots__ = ("run", "sequence", "records")
    RUN_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    run: int
    sequence: int
    records: bytes
    def __init__(self, run: _Optional[int] = ..., sequence: _Optional[int] = ..., records: _Optional[bytes] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("run", "sequence", "has_gap", "is_lost")
    RUN_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    HAS_GAP_FIELD_NUMBER: _ClassVar[int]
    IS_LOST_FIELD_NUMBER: _ClassVar[int]
    run: int
    sequence: int
    has_gap: bool
    is_lost: bool
    def __init__(self, run: _Optional[int] = ..., sequence: _Optional[int] = ..., has_gap: bool = ..., is_lost: bool = ...) -> None: ...

class Holders(_message.Message):
    __slots__ = ("positions", "boots")
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    BOOTS_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    boots: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, positions: _Optional[_Iterable[int]] = ..., boots: _Optional[_Iterable[int]] = ...) -> None: ...

class Attach(_message.Message):
    __slots__ = ("endpoint", "region", "session", "takes_wants")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TAKES_WANTS_FIELD_NUMBER: _ClassVar[int]
    endpoint: _control_pb2.QpEndpoint
    region: _control_pb2.MemoryRegion
    session: int
    takes_wants: bool
    def __init__(self, endpoint: _Optional[_Union[_control_pb2.QpEndpoint, _Mapping]] = ..., region: _Optional[_Union[_control_pb2.MemoryRegion, _Mapping]] = ..., session: _Optional[int] = ..., takes_wants: bool = ...) -> None: ...

class Offer(_message.Message):
    __slots__ = ("keys", "namespace", "may_evict", "persistent", "tenant")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    MAY_EVICT_FIELD_NUMBER: _ClassVar[int]
    PERSISTENT_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    keys: bytes
    namespace: _control_pb2.Namespace
    may_evict: bool
    persistent: bool
    tenant: int
    def __init__(self, keys: _Optional[bytes] = ..., namespace: _Optional[_Union[_control_pb2.Namespace, _Mapping]] = ..., may_evict: bool = ..., persistent: bool = ..., tenant: _Optional[int] = ...) -> None: ...
