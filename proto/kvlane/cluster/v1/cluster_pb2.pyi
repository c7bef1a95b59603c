from kvlane.cluster.v1 import gossip_pb2 as _gossip_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GetClusterRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetClusterResponse(_message.Message):
    __slots__ = ("address", "members", "figures", "settings", "name", "advice")
    class FiguresEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADVICE_FIELD_NUMBER: _ClassVar[int]
    address: str
    members: _containers.RepeatedCompositeFieldContainer[_gossip_pb2.Member]
    figures: _containers.ScalarMap[str, float]
    settings: str
    name: str
    advice: str
    def __init__(self, address: _Optional[str] = ..., members: _Optional[_Iterable[_Union[_gossip_pb2.Member, _Mapping]]] = ..., figures: _Optional[_Mapping[str, float]] = ..., settings: _Optional[str] = ..., name: _Optional[str] = ..., advice: _Optional[str] = ...) -> None: ...

class LocateRequest(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class LocateResponse(_message.Message):
    __slots__ = ("homes", "holders")
    HOMES_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    homes: _containers.RepeatedScalarFieldContainer[str]
    holders: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, homes: _Optional[_Iterable[str]] = ..., holders: _Optional[_Iterable[str]] = ...) -> None: ...

class JoinRequest(_message.Message):
    __slots__ = ("seeds",)
    SEEDS_FIELD_NUMBER: _ClassVar[int]
    seeds: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, seeds: _Optional[_Iterable[str]] = ...) -> None: ...

class JoinResponse(_message.Message):
    __slots__ = ("reached",)
    REACHED_FIELD_NUMBER: _ClassVar[int]
    reached: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, reached: _Optional[_Iterable[str]] = ...) -> None: ...

class HandOverRequest(_message.Message):
    __slots__ = ("leaves",)
    LEAVES_FIELD_NUMBER: _ClassVar[int]
    leaves: bool
    def __init__(self, leaves: bool = ...) -> None: ...

class HandOverResponse(_message.Message):
    __slots__ = ("handed_blocks", "left_blocks", "left_persistent_blocks", "sessions", "handed_conversations", "left_conversations")
    HANDED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    LEFT_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    LEFT_PERSISTENT_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    HANDED_CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    LEFT_CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    handed_blocks: int
    left_blocks: int
    left_persistent_blocks: int
    sessions: int
    handed_conversations: int
    left_conversations: int
    def __init__(self, handed_blocks: _Optional[int] = ..., left_blocks: _Optional[int] = ..., left_persistent_blocks: _Optional[int] = ..., sessions: _Optional[int] = ..., handed_conversations: _Optional[int] = ..., left_conversations: _Optional[int] = ...) -> None: ...

class ForgetRequest(_message.Message):
    __slots__ = ("address",)
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    address: str
    def __init__(self, address: _Optional[str] = ...) -> None: ...

class ForgetResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListMembersRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Contact(_message.Message):
    __slots__ = ("control", "zone", "load")
    CONTROL_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    control: str
    zone: str
    load: _gossip_pb2.Load
    def __init__(self, control: _Optional[str] = ..., zone: _Optional[str] = ..., load: _Optional[_Union[_gossip_pb2.Load, _Mapping]] = ...) -> None: ...

class ListMembersResponse(_message.Message):
    __slots__ = ("own", "others")
    OWN_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    own: Contact
    others: _containers.RepeatedCompositeFieldContainer[Contact]
    def __init__(self, own: _Optional[_Union[Contact, _Mapping]] = ..., others: _Optional[_Iterable[_Union[Contact, _Mapping]]] = ...) -> None: ...

class AdmitRequest(_message.Message):
    __slots__ = ("drops",)
    DROPS_FIELD_NUMBER: _ClassVar[int]
    drops: bool
    def __init__(self, drops: bool = ...) -> None: ...

class AdmitResponse(_message.Message):
    __slots__ = ("blocks",)
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    blocks: int
    def __init__(self, blocks: _Optional[int] = ...) -> None: ...
