from kvlane.control.v1 import control_pb2 as _control_pb2
from kvlane.control.v1 import durability_pb2 as _durability_pb2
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
    __slots__ = ("address", "boot", "incarnation", "state", "accuser", "capacity_blocks", "zone", "draining", "control", "events", "events_replay", "started_ms", "block_bytes", "files_id", "shared_sums", "capacity_bytes", "keeps_conversations", "learns_deletions", "withholds", "has_stopped", "forgotten_files", "etcd_copies", "leaves", "orders_writes", "losses", "knows_partitions", "answers_lookups", "least_copies", "machine", "key_rules_digest", "key_rules_names", "needs_key_rules", "release", "machine_name", "clears_digest", "repeated_ms")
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
    KEEPS_CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    LEARNS_DELETIONS_FIELD_NUMBER: _ClassVar[int]
    WITHHOLDS_FIELD_NUMBER: _ClassVar[int]
    HAS_STOPPED_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_FILES_FIELD_NUMBER: _ClassVar[int]
    ETCD_COPIES_FIELD_NUMBER: _ClassVar[int]
    LEAVES_FIELD_NUMBER: _ClassVar[int]
    ORDERS_WRITES_FIELD_NUMBER: _ClassVar[int]
    LOSSES_FIELD_NUMBER: _ClassVar[int]
    KNOWS_PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    ANSWERS_LOOKUPS_FIELD_NUMBER: _ClassVar[int]
    LEAST_COPIES_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    KEY_RULES_DIGEST_FIELD_NUMBER: _ClassVar[int]
    KEY_RULES_NAMES_FIELD_NUMBER: _ClassVar[int]
    NEEDS_KEY_RULES_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    MACHINE_NAME_FIELD_NUMBER: _ClassVar[int]
    CLEARS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    REPEATED_MS_FIELD_NUMBER: _ClassVar[int]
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
    keeps_conversations: bool
    learns_deletions: bool
    withholds: bool
    has_stopped: bool
    forgotten_files: int
    etcd_copies: int
    leaves: bool
    orders_writes: bool
    losses: int
    knows_partitions: bool
    answers_lookups: bool
    least_copies: int
    machine: int
    key_rules_digest: int
    key_rules_names: int
    needs_key_rules: bool
    release: str
    machine_name: str
    clears_digest: int
    repeated_ms: int
    def __init__(self, address: _Optional[str] = ..., boot: _Optional[int] = ..., incarnation: _Optional[int] = ..., state: _Optional[_Union[MemberState, str]] = ..., accuser: _Optional[int] = ..., capacity_blocks: _Optional[int] = ..., zone: _Optional[str] = ..., draining: bool = ..., control: _Optional[str] = ..., events: _Optional[str] = ..., events_replay: _Optional[str] = ..., started_ms: _Optional[int] = ..., block_bytes: _Optional[int] = ..., files_id: _Optional[int] = ..., shared_sums: _Optional[_Iterable[int]] = ..., capacity_bytes: _Optional[int] = ..., keeps_conversations: bool = ..., learns_deletions: bool = ..., withholds: bool = ..., has_stopped: bool = ..., forgotten_files: _Optional[int] = ..., etcd_copies: _Optional[int] = ..., leaves: bool = ..., orders_writes: bool = ..., losses: _Optional[int] = ..., knows_partitions: bool = ..., answers_lookups: bool = ..., least_copies: _Optional[int] = ..., machine: _Optional[int] = ..., key_rules_digest: _Optional[int] = ..., key_rules_names: _Optional[int] = ..., needs_key_rules: bool = ..., release: _Optional[str] = ..., machine_name: _Optional[str] = ..., clears_digest: _Optional[int] = ..., repeated_ms: _Optional[int] = ...) -> None: ...

class Load(_message.Message):
    __slots__ = ("sessions", "lanes", "busy", "evicted_age_s", "turnover_s", "kept")
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    LANES_FIELD_NUMBER: _ClassVar[int]
    BUSY_FIELD_NUMBER: _ClassVar[int]
    EVICTED_AGE_S_FIELD_NUMBER: _ClassVar[int]
    TURNOVER_S_FIELD_NUMBER: _ClassVar[int]
    KEPT_FIELD_NUMBER: _ClassVar[int]
    sessions: int
    lanes: int
    busy: float
    evicted_age_s: float
    turnover_s: float
    kept: float
    def __init__(self, sessions: _Optional[int] = ..., lanes: _Optional[int] = ..., busy: _Optional[float] = ..., evicted_age_s: _Optional[float] = ..., turnover_s: _Optional[float] = ..., kept: _Optional[float] = ...) -> None: ...

class Deletion(_message.Message):
    __slots__ = ("id", "clock_ms", "away", "keys", "conversations", "is_farewell", "stamp", "expiries", "has_successor", "ended_heads", "is_binding", "store_id")
    ID_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    AWAY_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    IS_FAREWELL_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    EXPIRIES_FIELD_NUMBER: _ClassVar[int]
    HAS_SUCCESSOR_FIELD_NUMBER: _ClassVar[int]
    ENDED_HEADS_FIELD_NUMBER: _ClassVar[int]
    IS_BINDING_FIELD_NUMBER: _ClassVar[int]
    STORE_ID_FIELD_NUMBER: _ClassVar[int]
    id: int
    clock_ms: int
    away: _containers.RepeatedScalarFieldContainer[int]
    keys: bytes
    conversations: bytes
    is_farewell: bool
    stamp: int
    expiries: _containers.RepeatedCompositeFieldContainer[Expiry]
    has_successor: bool
    ended_heads: _containers.RepeatedScalarFieldContainer[bytes]
    is_binding: bool
    store_id: int
    def __init__(self, id: _Optional[int] = ..., clock_ms: _Optional[int] = ..., away: _Optional[_Iterable[int]] = ..., keys: _Optional[bytes] = ..., conversations: _Optional[bytes] = ..., is_farewell: bool = ..., stamp: _Optional[int] = ..., expiries: _Optional[_Iterable[_Union[Expiry, _Mapping]]] = ..., has_successor: bool = ..., ended_heads: _Optional[_Iterable[bytes]] = ..., is_binding: bool = ..., store_id: _Optional[int] = ...) -> None: ...

class Expiry(_message.Message):
    __slots__ = ("id", "born", "written", "outline")
    ID_FIELD_NUMBER: _ClassVar[int]
    BORN_FIELD_NUMBER: _ClassVar[int]
    WRITTEN_FIELD_NUMBER: _ClassVar[int]
    OUTLINE_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    born: int
    written: int
    outline: bytes
    def __init__(self, id: _Optional[bytes] = ..., born: _Optional[int] = ..., written: _Optional[int] = ..., outline: _Optional[bytes] = ...) -> None: ...

class Journal(_message.Message):
    __slots__ = ("clock_ms", "horizon_ms", "current_until_ms", "custody", "awaited", "is_current", "deletions", "known", "has_more", "has_left", "serial", "runs", "stamp", "base_stamp", "forgotten_stamp", "forgotten_for", "learnt_stamp", "restored_stamp", "is_upgrading", "asks_back", "declines_custody", "is_founding", "forgotten_runs", "sponsors", "given_up_runs", "returned_runs", "known_by", "value_marks", "value_marks_digest")
    class ForgottenForEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class SponsorsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    class ReturnedRunsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: int
        value: int
        def __init__(self, key: _Optional[int] = ..., value: _Optional[int] = ...) -> None: ...
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    HORIZON_MS_FIELD_NUMBER: _ClassVar[int]
    CURRENT_UNTIL_MS_FIELD_NUMBER: _ClassVar[int]
    CUSTODY_FIELD_NUMBER: _ClassVar[int]
    AWAITED_FIELD_NUMBER: _ClassVar[int]
    IS_CURRENT_FIELD_NUMBER: _ClassVar[int]
    DELETIONS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    HAS_LEFT_FIELD_NUMBER: _ClassVar[int]
    SERIAL_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    BASE_STAMP_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_STAMP_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_FOR_FIELD_NUMBER: _ClassVar[int]
    LEARNT_STAMP_FIELD_NUMBER: _ClassVar[int]
    RESTORED_STAMP_FIELD_NUMBER: _ClassVar[int]
    IS_UPGRADING_FIELD_NUMBER: _ClassVar[int]
    ASKS_BACK_FIELD_NUMBER: _ClassVar[int]
    DECLINES_CUSTODY_FIELD_NUMBER: _ClassVar[int]
    IS_FOUNDING_FIELD_NUMBER: _ClassVar[int]
    FORGOTTEN_RUNS_FIELD_NUMBER: _ClassVar[int]
    SPONSORS_FIELD_NUMBER: _ClassVar[int]
    GIVEN_UP_RUNS_FIELD_NUMBER: _ClassVar[int]
    RETURNED_RUNS_FIELD_NUMBER: _ClassVar[int]
    KNOWN_BY_FIELD_NUMBER: _ClassVar[int]
    VALUE_MARKS_FIELD_NUMBER: _ClassVar[int]
    VALUE_MARKS_DIGEST_FIELD_NUMBER: _ClassVar[int]
    clock_ms: int
    horizon_ms: int
    current_until_ms: int
    custody: _containers.RepeatedScalarFieldContainer[int]
    awaited: _containers.RepeatedScalarFieldContainer[int]
    is_current: bool
    deletions: _containers.RepeatedCompositeFieldContainer[Deletion]
    known: _containers.RepeatedScalarFieldContainer[int]
    has_more: bool
    has_left: bool
    serial: int
    runs: _containers.RepeatedScalarFieldContainer[int]
    stamp: int
    base_stamp: int
    forgotten_stamp: int
    forgotten_for: _containers.ScalarMap[int, int]
    learnt_stamp: int
    restored_stamp: int
    is_upgrading: bool
    asks_back: bool
    declines_custody: bool
    is_founding: bool
    forgotten_runs: _containers.RepeatedCompositeFieldContainer[ForgottenRun]
    sponsors: _containers.ScalarMap[int, int]
    given_up_runs: _containers.RepeatedScalarFieldContainer[int]
    returned_runs: _containers.ScalarMap[int, int]
    known_by: _containers.RepeatedScalarFieldContainer[int]
    value_marks: bytes
    value_marks_digest: int
    def __init__(self, clock_ms: _Optional[int] = ..., horizon_ms: _Optional[int] = ..., current_until_ms: _Optional[int] = ..., custody: _Optional[_Iterable[int]] = ..., awaited: _Optional[_Iterable[int]] = ..., is_current: bool = ..., deletions: _Optional[_Iterable[_Union[Deletion, _Mapping]]] = ..., known: _Optional[_Iterable[int]] = ..., has_more: bool = ..., has_left: bool = ..., serial: _Optional[int] = ..., runs: _Optional[_Iterable[int]] = ..., stamp: _Optional[int] = ..., base_stamp: _Optional[int] = ..., forgotten_stamp: _Optional[int] = ..., forgotten_for: _Optional[_Mapping[int, int]] = ..., learnt_stamp: _Optional[int] = ..., restored_stamp: _Optional[int] = ..., is_upgrading: bool = ..., asks_back: bool = ..., declines_custody: bool = ..., is_founding: bool = ..., forgotten_runs: _Optional[_Iterable[_Union[ForgottenRun, _Mapping]]] = ..., sponsors: _Optional[_Mapping[int, int]] = ..., given_up_runs: _Optional[_Iterable[int]] = ..., returned_runs: _Optional[_Mapping[int, int]] = ..., known_by: _Optional[_Iterable[int]] = ..., value_marks: _Optional[bytes] = ..., value_marks_digest: _Optional[int] = ...) -> None: ...

class ForgottenRun(_message.Message):
    __slots__ = ("boot", "incarnation", "clock_ms", "identity")
    BOOT_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    boot: int
    incarnation: int
    clock_ms: int
    identity: int
    def __init__(self, boot: _Optional[int] = ..., incarnation: _Optional[int] = ..., clock_ms: _Optional[int] = ..., identity: _Optional[int] = ...) -> None: ...

class Packet(_message.Message):
    __slots__ = ("sender", "boot", "rumors", "number", "receiver", "wants_all", "unmoved", "asked_members", "noted_members", "deletion", "has_custody", "is_synced", "asks_kept", "load", "cluster", "stamp", "wall_s", "asks_versions", "versions", "asked_deletion", "is_founding", "lease", "leased_ns", "is_newcomer", "padding", "ping", "ack", "ping_request", "nack", "push_pull", "changes", "position", "where", "holders", "holds", "found", "attach", "fetch", "remove", "offer", "purge", "conversation", "journal", "lists", "key_rules", "value_page", "watch", "clears", "task", "data_keys")
    SENDER_FIELD_NUMBER: _ClassVar[int]
    BOOT_FIELD_NUMBER: _ClassVar[int]
    RUMORS_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_FIELD_NUMBER: _ClassVar[int]
    WANTS_ALL_FIELD_NUMBER: _ClassVar[int]
    UNMOVED_FIELD_NUMBER: _ClassVar[int]
    ASKED_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    NOTED_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DELETION_FIELD_NUMBER: _ClassVar[int]
    HAS_CUSTODY_FIELD_NUMBER: _ClassVar[int]
    IS_SYNCED_FIELD_NUMBER: _ClassVar[int]
    ASKS_KEPT_FIELD_NUMBER: _ClassVar[int]
    LOAD_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    WALL_S_FIELD_NUMBER: _ClassVar[int]
    ASKS_VERSIONS_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    ASKED_DELETION_FIELD_NUMBER: _ClassVar[int]
    IS_FOUNDING_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LEASED_NS_FIELD_NUMBER: _ClassVar[int]
    IS_NEWCOMER_FIELD_NUMBER: _ClassVar[int]
    PADDING_FIELD_NUMBER: _ClassVar[int]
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
    CONVERSATION_FIELD_NUMBER: _ClassVar[int]
    JOURNAL_FIELD_NUMBER: _ClassVar[int]
    LISTS_FIELD_NUMBER: _ClassVar[int]
    KEY_RULES_FIELD_NUMBER: _ClassVar[int]
    VALUE_PAGE_FIELD_NUMBER: _ClassVar[int]
    WATCH_FIELD_NUMBER: _ClassVar[int]
    CLEARS_FIELD_NUMBER: _ClassVar[int]
    TASK_FIELD_NUMBER: _ClassVar[int]
    DATA_KEYS_FIELD_NUMBER: _ClassVar[int]
    sender: str
    boot: int
    rumors: _containers.RepeatedScalarFieldContainer[bytes]
    number: int
    receiver: int
    wants_all: bool
    unmoved: int
    asked_members: int
    noted_members: int
    deletion: Deletion
    has_custody: bool
    is_synced: bool
    asks_kept: bool
    load: Load
    cluster: str
    stamp: int
    wall_s: int
    asks_versions: bool
    versions: bytes
    asked_deletion: int
    is_founding: bool
    lease: Lease
    leased_ns: int
    is_newcomer: bool
    padding: bytes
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
    conversation: bytes
    journal: Journal
    lists: bytes
    key_rules: str
    value_page: ValuePage
    watch: bool
    clears: ClearRecord
    task: PassedTask
    data_keys: DataKeys
    def __init__(self, sender: _Optional[str] = ..., boot: _Optional[int] = ..., rumors: _Optional[_Iterable[bytes]] = ..., number: _Optional[int] = ..., receiver: _Optional[int] = ..., wants_all: bool = ..., unmoved: _Optional[int] = ..., asked_members: _Optional[int] = ..., noted_members: _Optional[int] = ..., deletion: _Optional[_Union[Deletion, _Mapping]] = ..., has_custody: bool = ..., is_synced: bool = ..., asks_kept: bool = ..., load: _Optional[_Union[Load, _Mapping]] = ..., cluster: _Optional[str] = ..., stamp: _Optional[int] = ..., wall_s: _Optional[int] = ..., asks_versions: bool = ..., versions: _Optional[bytes] = ..., asked_deletion: _Optional[int] = ..., is_founding: bool = ..., lease: _Optional[_Union[Lease, _Mapping]] = ..., leased_ns: _Optional[int] = ..., is_newcomer: bool = ..., padding: _Optional[bytes] = ..., ping: bool = ..., ack: bool = ..., ping_request: _Optional[str] = ..., nack: bool = ..., push_pull: bool = ..., changes: _Optional[_Union[Changes, _Mapping]] = ..., position: _Optional[_Union[Position, _Mapping]] = ..., where: _Optional[bytes] = ..., holders: _Optional[_Union[Holders, _Mapping]] = ..., holds: _Optional[bytes] = ..., found: _Optional[bytes] = ..., attach: _Optional[_Union[Attach, _Mapping]] = ..., fetch: _Optional[bytes] = ..., remove: _Optional[bytes] = ..., offer: _Optional[_Union[Offer, _Mapping]] = ..., purge: _Optional[bytes] = ..., conversation: _Optional[bytes] = ..., journal: _Optional[_Union[Journal, _Mapping]] = ..., lists: _Optional[bytes] = ..., key_rules: _Optional[str] = ..., value_page: _Optional[_Union[ValuePage, _Mapping]] = ..., watch: bool = ..., clears: _Optional[_Union[ClearRecord, _Mapping]] = ..., task: _Optional[_Union[PassedTask, _Mapping]] = ..., data_keys: _Optional[_Union[DataKeys, _Mapping]] = ...) -> None: ...

class ClearRecord(_message.Message):
    __slots__ = ("start_ms", "generations", "removals")
    class GenerationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class RemovalsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    START_MS_FIELD_NUMBER: _ClassVar[int]
    GENERATIONS_FIELD_NUMBER: _ClassVar[int]
    REMOVALS_FIELD_NUMBER: _ClassVar[int]
    start_ms: int
    generations: _containers.ScalarMap[str, int]
    removals: _containers.ScalarMap[str, int]
    def __init__(self, start_ms: _Optional[int] = ..., generations: _Optional[_Mapping[str, int]] = ..., removals: _Optional[_Mapping[str, int]] = ...) -> None: ...

class PassedTask(_message.Message):
    __slots__ = ("request", "identity", "response", "error_class", "error")
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    IDENTITY_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    ERROR_CLASS_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    request: _durability_pb2.RunTaskRequest
    identity: str
    response: _durability_pb2.RunTaskResponse
    error_class: str
    error: str
    def __init__(self, request: _Optional[_Union[_durability_pb2.RunTaskRequest, _Mapping]] = ..., identity: _Optional[str] = ..., response: _Optional[_Union[_durability_pb2.RunTaskResponse, _Mapping]] = ..., error_class: _Optional[str] = ..., error: _Optional[str] = ...) -> None: ...

class DataKeys(_message.Message):
    __slots__ = ("digests", "wanted_ids", "files")
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    WANTED_IDS_FIELD_NUMBER: _ClassVar[int]
    FILES_FIELD_NUMBER: _ClassVar[int]
    digests: _containers.RepeatedScalarFieldContainer[int]
    wanted_ids: _containers.RepeatedScalarFieldContainer[bytes]
    files: _containers.RepeatedCompositeFieldContainer[KeyFile]
    def __init__(self, digests: _Optional[_Iterable[int]] = ..., wanted_ids: _Optional[_Iterable[bytes]] = ..., files: _Optional[_Iterable[_Union[KeyFile, _Mapping]]] = ...) -> None: ...

class KeyFile(_message.Message):
    __slots__ = ("tenant", "keys", "destroyed")
    TENANT_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    DESTROYED_FIELD_NUMBER: _ClassVar[int]
    tenant: str
    keys: _containers.RepeatedCompositeFieldContainer[WrappedKey]
    destroyed: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, tenant: _Optional[str] = ..., keys: _Optional[_Iterable[_Union[WrappedKey, _Mapping]]] = ..., destroyed: _Optional[_Iterable[bytes]] = ...) -> None: ...

class WrappedKey(_message.Message):
    __slots__ = ("id", "wrappings")
    ID_FIELD_NUMBER: _ClassVar[int]
    WRAPPINGS_FIELD_NUMBER: _ClassVar[int]
    id: bytes
    wrappings: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, id: _Optional[bytes] = ..., wrappings: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("members", "missed")
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    MISSED_FIELD_NUMBER: _ClassVar[int]
    members: _containers.RepeatedScalarFieldContainer[int]
    missed: int
    def __init__(self, members: _Optional[_Iterable[int]] = ..., missed: _Optional[int] = ...) -> None: ...

class ValuePage(_message.Message):
    __slots__ = ("namespace", "first", "most", "keys")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    FIRST_FIELD_NUMBER: _ClassVar[int]
    MOST_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    namespace: str
    first: bytes
    most: int
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, namespace: _Optional[str] = ..., first: _Optional[bytes] = ..., most: _Optional[int] = ..., keys: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Changes(_message.Message):
    __slots__ = ("run", "sequence", "records", "is_partial", "digests", "cleared_bucket")
    RUN_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    RECORDS_FIELD_NUMBER: _ClassVar[int]
    IS_PARTIAL_FIELD_NUMBER: _ClassVar[int]
    DIGESTS_FIELD_NUMBER: _ClassVar[int]
    CLEARED_BUCKET_FIELD_NUMBER: _ClassVar[int]
    run: int
    sequence: int
    records: bytes
    is_partial: bool
    digests: bytes
    cleared_bucket: int
    def __init__(self, run: _Optional[int] = ..., sequence: _Optional[int] = ..., records: _Optional[bytes] = ..., is_partial: bool = ..., digests: _Optional[bytes] = ..., cleared_bucket: _Optional[int] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("run", "sequence", "has_gap", "is_lost", "differing_buckets")
    RUN_FIELD_NUMBER: _ClassVar[int]
    SEQUENCE_FIELD_NUMBER: _ClassVar[int]
    HAS_GAP_FIELD_NUMBER: _ClassVar[int]
    IS_LOST_FIELD_NUMBER: _ClassVar[int]
    DIFFERING_BUCKETS_FIELD_NUMBER: _ClassVar[int]
    run: int
    sequence: int
    has_gap: bool
    is_lost: bool
    differing_buckets: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, run: _Optional[int] = ..., sequence: _Optional[int] = ..., has_gap: bool = ..., is_lost: bool = ..., differing_buckets: _Optional[_Iterable[int]] = ...) -> None: ...

class Holders(_message.Message):
    __slots__ = ("positions", "boots", "lacks", "lacks_many")
    POSITIONS_FIELD_NUMBER: _ClassVar[int]
    BOOTS_FIELD_NUMBER: _ClassVar[int]
    LACKS_FIELD_NUMBER: _ClassVar[int]
    LACKS_MANY_FIELD_NUMBER: _ClassVar[int]
    positions: _containers.RepeatedScalarFieldContainer[int]
    boots: _containers.RepeatedScalarFieldContainer[int]
    lacks: _containers.RepeatedScalarFieldContainer[int]
    lacks_many: bool
    def __init__(self, positions: _Optional[_Iterable[int]] = ..., boots: _Optional[_Iterable[int]] = ..., lacks: _Optional[_Iterable[int]] = ..., lacks_many: bool = ...) -> None: ...

class Attach(_message.Message):
    __slots__ = ("endpoint", "region", "session", "takes_wants", "transport", "memory_domain", "refusal", "probe", "keeps_ages", "senders", "is_further", "is_probe")
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REGION_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    TAKES_WANTS_FIELD_NUMBER: _ClassVar[int]
    TRANSPORT_FIELD_NUMBER: _ClassVar[int]
    MEMORY_DOMAIN_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    PROBE_FIELD_NUMBER: _ClassVar[int]
    KEEPS_AGES_FIELD_NUMBER: _ClassVar[int]
    SENDERS_FIELD_NUMBER: _ClassVar[int]
    IS_FURTHER_FIELD_NUMBER: _ClassVar[int]
    IS_PROBE_FIELD_NUMBER: _ClassVar[int]
    endpoint: _control_pb2.QpEndpoint
    region: _control_pb2.MemoryRegion
    session: int
    takes_wants: bool
    transport: str
    memory_domain: str
    refusal: str
    probe: _control_pb2.MemoryRegion
    keeps_ages: bool
    senders: int
    is_further: bool
    is_probe: bool
    def __init__(self, endpoint: _Optional[_Union[_control_pb2.QpEndpoint, _Mapping]] = ..., region: _Optional[_Union[_control_pb2.MemoryRegion, _Mapping]] = ..., session: _Optional[int] = ..., takes_wants: bool = ..., transport: _Optional[str] = ..., memory_domain: _Optional[str] = ..., refusal: _Optional[str] = ..., probe: _Optional[_Union[_control_pb2.MemoryRegion, _Mapping]] = ..., keeps_ages: bool = ..., senders: _Optional[int] = ..., is_further: bool = ..., is_probe: bool = ...) -> None: ...

class Offer(_message.Message):
    __slots__ = ("keys", "namespace", "may_evict", "persistent", "tenant", "spares_persistent", "versions", "has_values", "owner_name", "stored_s")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    MAY_EVICT_FIELD_NUMBER: _ClassVar[int]
    PERSISTENT_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    SPARES_PERSISTENT_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    HAS_VALUES_FIELD_NUMBER: _ClassVar[int]
    OWNER_NAME_FIELD_NUMBER: _ClassVar[int]
    STORED_S_FIELD_NUMBER: _ClassVar[int]
    keys: bytes
    namespace: _control_pb2.Namespace
    may_evict: bool
    persistent: bool
    tenant: int
    spares_persistent: bool
    versions: bytes
    has_values: bool
    owner_name: _control_pb2.OwnerName
    stored_s: bytes
    def __init__(self, keys: _Optional[bytes] = ..., namespace: _Optional[_Union[_control_pb2.Namespace, _Mapping]] = ..., may_evict: bool = ..., persistent: bool = ..., tenant: _Optional[int] = ..., spares_persistent: bool = ..., versions: _Optional[bytes] = ..., has_values: bool = ..., owner_name: _Optional[_Union[_control_pb2.OwnerName, _Mapping]] = ..., stored_s: _Optional[bytes] = ...) -> None: ...
