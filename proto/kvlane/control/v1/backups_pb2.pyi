from kvlane.control.v1 import control_pb2 as _control_pb2
from kvlane.control.v1 import conversations_pb2 as _conversations_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class BackupSummary(_message.Message):
    __slots__ = ("host", "blocks", "persistent_blocks", "bytes", "conversations", "sent_bytes", "unreadable_blocks", "contents_sha256", "log_id")
    HOST_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    PERSISTENT_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    UNREADABLE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    CONTENTS_SHA256_FIELD_NUMBER: _ClassVar[int]
    LOG_ID_FIELD_NUMBER: _ClassVar[int]
    host: str
    blocks: int
    persistent_blocks: int
    bytes: int
    conversations: int
    sent_bytes: int
    unreadable_blocks: int
    contents_sha256: bytes
    log_id: bytes
    def __init__(self, host: _Optional[str] = ..., blocks: _Optional[int] = ..., persistent_blocks: _Optional[int] = ..., bytes: _Optional[int] = ..., conversations: _Optional[int] = ..., sent_bytes: _Optional[int] = ..., unreadable_blocks: _Optional[int] = ..., contents_sha256: _Optional[bytes] = ..., log_id: _Optional[bytes] = ...) -> None: ...

class BackupContents(_message.Message):
    __slots__ = ("pack_bytes", "packs", "entries", "conversations", "nodes", "learnt", "key_ids", "tenants", "has_policy", "tables", "block_parts", "conversation_parts", "salt", "value_marks", "key_rules", "owner_names", "stored_s")
    class LearntEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class KeyIdsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: bytes
        def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ...) -> None: ...
    class TenantsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class TablesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    PACK_BYTES_FIELD_NUMBER: _ClassVar[int]
    PACKS_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    LEARNT_FIELD_NUMBER: _ClassVar[int]
    KEY_IDS_FIELD_NUMBER: _ClassVar[int]
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    HAS_POLICY_FIELD_NUMBER: _ClassVar[int]
    TABLES_FIELD_NUMBER: _ClassVar[int]
    BLOCK_PARTS_FIELD_NUMBER: _ClassVar[int]
    CONVERSATION_PARTS_FIELD_NUMBER: _ClassVar[int]
    SALT_FIELD_NUMBER: _ClassVar[int]
    VALUE_MARKS_FIELD_NUMBER: _ClassVar[int]
    KEY_RULES_FIELD_NUMBER: _ClassVar[int]
    OWNER_NAMES_FIELD_NUMBER: _ClassVar[int]
    STORED_S_FIELD_NUMBER: _ClassVar[int]
    pack_bytes: _containers.RepeatedScalarFieldContainer[int]
    packs: _containers.RepeatedScalarFieldContainer[bytes]
    entries: bytes
    conversations: _containers.RepeatedCompositeFieldContainer[_conversations_pb2.ConversationRecord]
    nodes: _containers.RepeatedCompositeFieldContainer[BackupNode]
    learnt: _containers.ScalarMap[str, bytes]
    key_ids: _containers.ScalarMap[str, bytes]
    tenants: _containers.ScalarMap[str, str]
    has_policy: bool
    tables: _containers.ScalarMap[str, int]
    block_parts: _containers.RepeatedCompositeFieldContainer[BackupPart]
    conversation_parts: _containers.RepeatedCompositeFieldContainer[BackupPart]
    salt: bytes
    value_marks: bytes
    key_rules: str
    owner_names: _containers.RepeatedCompositeFieldContainer[_control_pb2.OwnerName]
    stored_s: bytes
    def __init__(self, pack_bytes: _Optional[_Iterable[int]] = ..., packs: _Optional[_Iterable[bytes]] = ..., entries: _Optional[bytes] = ..., conversations: _Optional[_Iterable[_Union[_conversations_pb2.ConversationRecord, _Mapping]]] = ..., nodes: _Optional[_Iterable[_Union[BackupNode, _Mapping]]] = ..., learnt: _Optional[_Mapping[str, bytes]] = ..., key_ids: _Optional[_Mapping[str, bytes]] = ..., tenants: _Optional[_Mapping[str, str]] = ..., has_policy: bool = ..., tables: _Optional[_Mapping[str, int]] = ..., block_parts: _Optional[_Iterable[_Union[BackupPart, _Mapping]]] = ..., conversation_parts: _Optional[_Iterable[_Union[BackupPart, _Mapping]]] = ..., salt: _Optional[bytes] = ..., value_marks: _Optional[bytes] = ..., key_rules: _Optional[str] = ..., owner_names: _Optional[_Iterable[_Union[_control_pb2.OwnerName, _Mapping]]] = ..., stored_s: _Optional[bytes] = ...) -> None: ...

class BackupPart(_message.Message):
    __slots__ = ("sha256", "size_bytes")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    sha256: bytes
    size_bytes: int
    def __init__(self, sha256: _Optional[bytes] = ..., size_bytes: _Optional[int] = ...) -> None: ...

class BackupNode(_message.Message):
    __slots__ = ("id", "parent", "stored_key", "stored_length", "key", "start", "size", "length", "tokens")
    ID_FIELD_NUMBER: _ClassVar[int]
    PARENT_FIELD_NUMBER: _ClassVar[int]
    STORED_KEY_FIELD_NUMBER: _ClassVar[int]
    STORED_LENGTH_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    id: int
    parent: int
    stored_key: bytes
    stored_length: int
    key: bytes
    start: int
    size: int
    length: int
    tokens: bytes
    def __init__(self, id: _Optional[int] = ..., parent: _Optional[int] = ..., stored_key: _Optional[bytes] = ..., stored_length: _Optional[int] = ..., key: _Optional[bytes] = ..., start: _Optional[int] = ..., size: _Optional[int] = ..., length: _Optional[int] = ..., tokens: _Optional[bytes] = ...) -> None: ...
