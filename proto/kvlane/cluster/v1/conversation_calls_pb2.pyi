from kvlane.control.v1 import conversations_pb2 as _conversations_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ConversationCall(_message.Message):
    __slots__ = ("id", "ask", "read", "change", "find", "take", "adopt", "compare", "judge", "release", "copy", "promote", "discard", "holds", "originals", "learnt", "needs_blocks")
    class LearntEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    ASK_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    FIND_FIELD_NUMBER: _ClassVar[int]
    TAKE_FIELD_NUMBER: _ClassVar[int]
    ADOPT_FIELD_NUMBER: _ClassVar[int]
    COMPARE_FIELD_NUMBER: _ClassVar[int]
    JUDGE_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    COPY_FIELD_NUMBER: _ClassVar[int]
    PROMOTE_FIELD_NUMBER: _ClassVar[int]
    DISCARD_FIELD_NUMBER: _ClassVar[int]
    HOLDS_FIELD_NUMBER: _ClassVar[int]
    ORIGINALS_FIELD_NUMBER: _ClassVar[int]
    LEARNT_FIELD_NUMBER: _ClassVar[int]
    NEEDS_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    ask: bool
    read: _conversations_pb2.ReadConversationRequest
    change: _conversations_pb2.ChangeConversationRequest
    find: _conversations_pb2.FindConversationsRequest
    take: bool
    adopt: bool
    compare: bytes
    judge: _conversations_pb2.ConversationRecord
    release: bytes
    copy: ConversationParcel
    promote: bool
    discard: bytes
    holds: _conversations_pb2.ConversationRecord
    originals: _containers.RepeatedCompositeFieldContainer[_conversations_pb2.ConversationRecord]
    learnt: _containers.ScalarMap[int, int]
    needs_blocks: bool
    def __init__(self, id: _Optional[bytes] = ..., ask: bool = ..., read: _Optional[_Union[_conversations_pb2.ReadConversationRequest, _Mapping]] = ..., change: _Optional[_Union[_conversations_pb2.ChangeConversationRequest, _Mapping]] = ..., find: _Optional[_Union[_conversations_pb2.FindConversationsRequest, _Mapping]] = ..., take: bool = ..., adopt: bool = ..., compare: _Optional[bytes] = ..., judge: _Optional[_Union[_conversations_pb2.ConversationRecord, _Mapping]] = ..., release: _Optional[bytes] = ..., copy: _Optional[_Union[ConversationParcel, _Mapping]] = ..., promote: bool = ..., discard: _Optional[bytes] = ..., holds: _Optional[_Union[_conversations_pb2.ConversationRecord, _Mapping]] = ..., originals: _Optional[_Iterable[_Union[_conversations_pb2.ConversationRecord, _Mapping]]] = ..., learnt: _Optional[_Mapping[int, int]] = ..., needs_blocks: bool = ...) -> None: ...

class ConversationParcel(_message.Message):
    __slots__ = ("record", "blocks", "parents", "stored_keys", "stored_lengths", "shared_blocks", "versions")
    RECORD_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    PARENTS_FIELD_NUMBER: _ClassVar[int]
    STORED_KEYS_FIELD_NUMBER: _ClassVar[int]
    STORED_LENGTHS_FIELD_NUMBER: _ClassVar[int]
    SHARED_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    record: _conversations_pb2.ConversationRecord
    blocks: _conversations_pb2.ConversationBlocks
    parents: _containers.RepeatedScalarFieldContainer[int]
    stored_keys: _containers.RepeatedScalarFieldContainer[bytes]
    stored_lengths: _containers.RepeatedScalarFieldContainer[int]
    shared_blocks: int
    versions: bytes
    def __init__(self, record: _Optional[_Union[_conversations_pb2.ConversationRecord, _Mapping]] = ..., blocks: _Optional[_Union[_conversations_pb2.ConversationBlocks, _Mapping]] = ..., parents: _Optional[_Iterable[int]] = ..., stored_keys: _Optional[_Iterable[bytes]] = ..., stored_lengths: _Optional[_Iterable[int]] = ..., shared_blocks: _Optional[int] = ..., versions: _Optional[bytes] = ...) -> None: ...

class ConversationAnswer(_message.Message):
    __slots__ = ("error_class", "error", "has", "is_busy", "read", "conversations", "parcel", "records", "withholds", "learnt")
    class LearntEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    ERROR_CLASS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    HAS_FIELD_NUMBER: _ClassVar[int]
    IS_BUSY_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    PARCEL_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    WITHHOLDS_FIELD_NUMBER: _ClassVar[int]
    LEARNT_FIELD_NUMBER: _ClassVar[int]
    error_class: str
    error: str
    has: bool
    is_busy: bool
    read: _conversations_pb2.ReadConversationResponse
    conversations: _containers.RepeatedCompositeFieldContainer[_conversations_pb2.Conversation]
    parcel: ConversationParcel
    records: _containers.RepeatedCompositeFieldContainer[_conversations_pb2.ConversationRecord]
    withholds: bool
    learnt: _containers.ScalarMap[int, int]
    def __init__(self, error_class: _Optional[str] = ..., error: _Optional[str] = ..., has: bool = ..., is_busy: bool = ..., read: _Optional[_Union[_conversations_pb2.ReadConversationResponse, _Mapping]] = ..., conversations: _Optional[_Iterable[_Union[_conversations_pb2.Conversation, _Mapping]]] = ..., parcel: _Optional[_Union[ConversationParcel, _Mapping]] = ..., records: _Optional[_Iterable[_Union[_conversations_pb2.ConversationRecord, _Mapping]]] = ..., withholds: bool = ..., learnt: _Optional[_Mapping[int, int]] = ...) -> None: ...
