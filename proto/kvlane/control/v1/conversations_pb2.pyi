from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ConversationName(_message.Message):
    __slots__ = ("name", "session", "scope", "tenant")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    name: str
    session: str
    scope: bytes
    tenant: str
    def __init__(self, name: _Optional[str] = ..., session: _Optional[str] = ..., scope: _Optional[bytes] = ..., tenant: _Optional[str] = ...) -> None: ...

class ConversationTerms(_message.Message):
    __slots__ = ("idle_s", "max_age_s", "window_tokens", "sink_tokens", "drop_middle")
    IDLE_S_FIELD_NUMBER: _ClassVar[int]
    MAX_AGE_S_FIELD_NUMBER: _ClassVar[int]
    WINDOW_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SINK_TOKENS_FIELD_NUMBER: _ClassVar[int]
    DROP_MIDDLE_FIELD_NUMBER: _ClassVar[int]
    idle_s: int
    max_age_s: int
    window_tokens: int
    sink_tokens: int
    drop_middle: bool
    def __init__(self, idle_s: _Optional[int] = ..., max_age_s: _Optional[int] = ..., window_tokens: _Optional[int] = ..., sink_tokens: _Optional[int] = ..., drop_middle: bool = ...) -> None: ...

class ConversationVersion(_message.Message):
    __slots__ = ("number", "stamp", "tokens", "committed_ms", "commit_id", "unacknowledged", "is_in_doubt", "oldest_ms")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    COMMITTED_MS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_ID_FIELD_NUMBER: _ClassVar[int]
    UNACKNOWLEDGED_FIELD_NUMBER: _ClassVar[int]
    IS_IN_DOUBT_FIELD_NUMBER: _ClassVar[int]
    OLDEST_MS_FIELD_NUMBER: _ClassVar[int]
    number: int
    stamp: bytes
    tokens: int
    committed_ms: int
    commit_id: int
    unacknowledged: int
    is_in_doubt: bool
    oldest_ms: int
    def __init__(self, number: _Optional[int] = ..., stamp: _Optional[bytes] = ..., tokens: _Optional[int] = ..., committed_ms: _Optional[int] = ..., commit_id: _Optional[int] = ..., unacknowledged: _Optional[int] = ..., is_in_doubt: bool = ..., oldest_ms: _Optional[int] = ...) -> None: ...

class Conversation(_message.Message):
    __slots__ = ("id", "namespace", "name", "versions", "terms", "row_bytes", "created_ms", "used_ms", "leases", "is_rival", "expires_ms", "member", "blocks", "bytes", "blocks_by_tier", "tiers")
    class LeasesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    ROW_BYTES_FIELD_NUMBER: _ClassVar[int]
    CREATED_MS_FIELD_NUMBER: _ClassVar[int]
    USED_MS_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    IS_RIVAL_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_BY_TIER_FIELD_NUMBER: _ClassVar[int]
    TIERS_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    namespace: str
    name: str
    versions: _containers.RepeatedCompositeFieldContainer[ConversationVersion]
    terms: ConversationTerms
    row_bytes: int
    created_ms: int
    used_ms: int
    leases: _containers.ScalarMap[str, int]
    is_rival: bool
    expires_ms: int
    member: str
    blocks: int
    bytes: int
    blocks_by_tier: _containers.RepeatedScalarFieldContainer[int]
    tiers: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, id: _Optional[bytes] = ..., namespace: _Optional[str] = ..., name: _Optional[str] = ..., versions: _Optional[_Iterable[_Union[ConversationVersion, _Mapping]]] = ..., terms: _Optional[_Union[ConversationTerms, _Mapping]] = ..., row_bytes: _Optional[int] = ..., created_ms: _Optional[int] = ..., used_ms: _Optional[int] = ..., leases: _Optional[_Mapping[str, int]] = ..., is_rival: bool = ..., expires_ms: _Optional[int] = ..., member: _Optional[str] = ..., blocks: _Optional[int] = ..., bytes: _Optional[int] = ..., blocks_by_tier: _Optional[_Iterable[int]] = ..., tiers: _Optional[_Iterable[str]] = ...) -> None: ...

class ConversationBlocks(_message.Message):
    __slots__ = ("keys", "starts", "counts", "lengths", "tokens")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    STARTS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    LENGTHS_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    starts: _containers.RepeatedScalarFieldContainer[int]
    counts: _containers.RepeatedScalarFieldContainer[int]
    lengths: _containers.RepeatedScalarFieldContainer[int]
    tokens: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., starts: _Optional[_Iterable[int]] = ..., counts: _Optional[_Iterable[int]] = ..., lengths: _Optional[_Iterable[int]] = ..., tokens: _Optional[_Iterable[bytes]] = ...) -> None: ...

class ReadConversationRequest(_message.Message):
    __slots__ = ("conversation", "version", "last_tokens")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    LAST_TOKENS_FIELD_NUMBER: _ClassVar[int]
    conversation: ConversationName
    version: int
    last_tokens: int
    def __init__(self, conversation: _Optional[_Union[ConversationName, _Mapping]] = ..., version: _Optional[int] = ..., last_tokens: _Optional[int] = ...) -> None: ...

class ReadConversationResponse(_message.Message):
    __slots__ = ("conversation", "blocks", "unheard")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_FIELD_NUMBER: _ClassVar[int]
    conversation: Conversation
    blocks: ConversationBlocks
    unheard: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, conversation: _Optional[_Union[Conversation, _Mapping]] = ..., blocks: _Optional[_Union[ConversationBlocks, _Mapping]] = ..., unheard: _Optional[_Iterable[str]] = ...) -> None: ...

class FetchConversationRequest(_message.Message):
    __slots__ = ("conversation", "keys")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    conversation: ConversationName
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, conversation: _Optional[_Union[ConversationName, _Mapping]] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class FetchConversationResponse(_message.Message):
    __slots__ = ("has_first",)
    HAS_FIRST_FIELD_NUMBER: _ClassVar[int]
    has_first: bool
    def __init__(self, has_first: bool = ...) -> None: ...

class BlockJoin(_message.Message):
    __slots__ = ("sources", "deletes_last")
    SOURCES_FIELD_NUMBER: _ClassVar[int]
    DELETES_LAST_FIELD_NUMBER: _ClassVar[int]
    sources: _containers.RepeatedScalarFieldContainer[bytes]
    deletes_last: bool
    def __init__(self, sources: _Optional[_Iterable[bytes]] = ..., deletes_last: bool = ...) -> None: ...

class WriteConversationRequest(_message.Message):
    __slots__ = ("conversation", "draft", "offset", "blocks", "join", "needs_all", "commits", "base", "kept_tokens", "overwrites", "row_bytes", "terms", "commit_id", "repeated_tokens")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    DRAFT_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    NEEDS_ALL_FIELD_NUMBER: _ClassVar[int]
    COMMITS_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    KEPT_TOKENS_FIELD_NUMBER: _ClassVar[int]
    OVERWRITES_FIELD_NUMBER: _ClassVar[int]
    ROW_BYTES_FIELD_NUMBER: _ClassVar[int]
    TERMS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_ID_FIELD_NUMBER: _ClassVar[int]
    REPEATED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    conversation: ConversationName
    draft: int
    offset: int
    blocks: ConversationBlocks
    join: BlockJoin
    needs_all: bool
    commits: bool
    base: bytes
    kept_tokens: int
    overwrites: bool
    row_bytes: int
    terms: ConversationTerms
    commit_id: int
    repeated_tokens: int
    def __init__(self, conversation: _Optional[_Union[ConversationName, _Mapping]] = ..., draft: _Optional[int] = ..., offset: _Optional[int] = ..., blocks: _Optional[_Union[ConversationBlocks, _Mapping]] = ..., join: _Optional[_Union[BlockJoin, _Mapping]] = ..., needs_all: bool = ..., commits: bool = ..., base: _Optional[bytes] = ..., kept_tokens: _Optional[int] = ..., overwrites: bool = ..., row_bytes: _Optional[int] = ..., terms: _Optional[_Union[ConversationTerms, _Mapping]] = ..., commit_id: _Optional[int] = ..., repeated_tokens: _Optional[int] = ...) -> None: ...

class WriteConversationResponse(_message.Message):
    __slots__ = ("missing", "conversation")
    MISSING_FIELD_NUMBER: _ClassVar[int]
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    missing: _containers.RepeatedScalarFieldContainer[int]
    conversation: Conversation
    def __init__(self, missing: _Optional[_Iterable[int]] = ..., conversation: _Optional[_Union[Conversation, _Mapping]] = ...) -> None: ...

class FindConversationsRequest(_message.Message):
    __slots__ = ("conversation", "after")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    conversation: ConversationName
    after: bytes
    def __init__(self, conversation: _Optional[_Union[ConversationName, _Mapping]] = ..., after: _Optional[bytes] = ...) -> None: ...

class FindConversationsResponse(_message.Message):
    __slots__ = ("conversations", "next", "unheard")
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    UNHEARD_FIELD_NUMBER: _ClassVar[int]
    conversations: _containers.RepeatedCompositeFieldContainer[Conversation]
    next: bytes
    unheard: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, conversations: _Optional[_Iterable[_Union[Conversation, _Mapping]]] = ..., next: _Optional[bytes] = ..., unheard: _Optional[_Iterable[str]] = ...) -> None: ...

class ConversationHold(_message.Message):
    __slots__ = ("ttl_ms", "lease")
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    ttl_ms: int
    lease: str
    def __init__(self, ttl_ms: _Optional[int] = ..., lease: _Optional[str] = ...) -> None: ...

class ConversationFork(_message.Message):
    __slots__ = ("name", "version", "stamp")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    name: str
    version: int
    stamp: bytes
    def __init__(self, name: _Optional[str] = ..., version: _Optional[int] = ..., stamp: _Optional[bytes] = ...) -> None: ...

class ConversationRevert(_message.Message):
    __slots__ = ("version", "base")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    BASE_FIELD_NUMBER: _ClassVar[int]
    version: int
    base: bytes
    def __init__(self, version: _Optional[int] = ..., base: _Optional[bytes] = ...) -> None: ...

class ChangeConversationRequest(_message.Message):
    __slots__ = ("conversation", "hold", "prefetch", "fork", "revert", "drop")
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    HOLD_FIELD_NUMBER: _ClassVar[int]
    PREFETCH_FIELD_NUMBER: _ClassVar[int]
    FORK_FIELD_NUMBER: _ClassVar[int]
    REVERT_FIELD_NUMBER: _ClassVar[int]
    DROP_FIELD_NUMBER: _ClassVar[int]
    conversation: ConversationName
    hold: ConversationHold
    prefetch: bool
    fork: ConversationFork
    revert: ConversationRevert
    drop: bool
    def __init__(self, conversation: _Optional[_Union[ConversationName, _Mapping]] = ..., hold: _Optional[_Union[ConversationHold, _Mapping]] = ..., prefetch: bool = ..., fork: _Optional[_Union[ConversationFork, _Mapping]] = ..., revert: _Optional[_Union[ConversationRevert, _Mapping]] = ..., drop: bool = ...) -> None: ...

class ChangeConversationResponse(_message.Message):
    __slots__ = ("conversations",)
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    conversations: _containers.RepeatedCompositeFieldContainer[Conversation]
    def __init__(self, conversations: _Optional[_Iterable[_Union[Conversation, _Mapping]]] = ...) -> None: ...

class ConversationRecord(_message.Message):
    __slots__ = ("facts", "scope", "tips", "heads", "arrivals", "moves", "is_restored", "copy_of", "keepers", "sender", "takeovers", "repeats", "born", "written", "dropped", "seen_leases", "lease_stamps", "former_keepers")
    class TakeoversEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class LeaseStampsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    FACTS_FIELD_NUMBER: _ClassVar[int]
    SCOPE_FIELD_NUMBER: _ClassVar[int]
    TIPS_FIELD_NUMBER: _ClassVar[int]
    HEADS_FIELD_NUMBER: _ClassVar[int]
    ARRIVALS_FIELD_NUMBER: _ClassVar[int]
    MOVES_FIELD_NUMBER: _ClassVar[int]
    IS_RESTORED_FIELD_NUMBER: _ClassVar[int]
    COPY_OF_FIELD_NUMBER: _ClassVar[int]
    KEEPERS_FIELD_NUMBER: _ClassVar[int]
    SENDER_FIELD_NUMBER: _ClassVar[int]
    TAKEOVERS_FIELD_NUMBER: _ClassVar[int]
    REPEATS_FIELD_NUMBER: _ClassVar[int]
    BORN_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    DROPPED_FIELD_NUMBER: _ClassVar[int]
    SEEN_LEASES_FIELD_NUMBER: _ClassVar[int]
    LEASE_STAMPS_FIELD_NUMBER: _ClassVar[int]
    FORMER_KEEPERS_FIELD_NUMBER: _ClassVar[int]
    facts: Conversation
    scope: bytes
    tips: _containers.RepeatedScalarFieldContainer[int]
    heads: _containers.RepeatedScalarFieldContainer[bytes]
    arrivals: _containers.RepeatedScalarFieldContainer[bytes]
    moves: int
    is_restored: bool
    copy_of: bytes
    keepers: _containers.RepeatedScalarFieldContainer[int]
    sender: int
    takeovers: _containers.ScalarMap[int, int]
    repeats: _containers.RepeatedCompositeFieldContainer[ConversationVersion]
    born: int
    written: int
    dropped: int
    seen_leases: _containers.RepeatedScalarFieldContainer[int]
    lease_stamps: _containers.ScalarMap[str, int]
    former_keepers: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, facts: _Optional[_Union[Conversation, _Mapping]] = ..., scope: _Optional[bytes] = ..., tips: _Optional[_Iterable[int]] = ..., heads: _Optional[_Iterable[bytes]] = ..., arrivals: _Optional[_Iterable[bytes]] = ..., moves: _Optional[int] = ..., is_restored: bool = ..., copy_of: _Optional[bytes] = ..., keepers: _Optional[_Iterable[int]] = ..., sender: _Optional[int] = ..., takeovers: _Optional[_Mapping[int, int]] = ..., repeats: _Optional[_Iterable[_Union[ConversationVersion, _Mapping]]] = ..., born: _Optional[int] = ..., written: _Optional[int] = ..., dropped: _Optional[int] = ..., seen_leases: _Optional[_Iterable[int]] = ..., lease_stamps: _Optional[_Mapping[str, int]] = ..., former_keepers: _Optional[_Iterable[int]] = ...) -> None: ...
