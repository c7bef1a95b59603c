from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class SessionState(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SESSION_STATE_UNSPECIFIED: _ClassVar[SessionState]
    SESSION_STATE_OPEN: _ClassVar[SessionState]
    SESSION_STATE_DRAINING: _ClassVar[SessionState]
    SESSION_STATE_CLOSED: _ClassVar[SessionState]
    SESSION_STATE_VANISHING: _ClassVar[SessionState]
    SESSION_STATE_FLOW_ENDED: _ClassVar[SessionState]
SESSION_STATE_UNSPECIFIED: SessionState
SESSION_STATE_OPEN: SessionState
SESSION_STATE_DRAINING: SessionState
SESSION_STATE_CLOSED: SessionState
SESSION_STATE_VANISHING: SessionState
SESSION_STATE_FLOW_ENDED: SessionState

class Version(_message.Message):
    __slots__ = ("major", "minor", "patch")
    MAJOR_FIELD_NUMBER: _ClassVar[int]
    MINOR_FIELD_NUMBER: _ClassVar[int]
    PATCH_FIELD_NUMBER: _ClassVar[int]
    major: int
    minor: int
    patch: int
    def __init__(self, major: _Optional[int] = ..., minor: _Optional[int] = ..., patch: _Optional[int] = ...) -> None: ...

class QpEndpoint(_message.Message):
    __slots__ = ("gid", "udp_port", "qp_num", "psn", "mtu_bytes", "psp", "lid")
    GID_FIELD_NUMBER: _ClassVar[int]
    UDP_PORT_FIELD_NUMBER: _ClassVar[int]
    QP_NUM_FIELD_NUMBER: _ClassVar[int]
    PSN_FIELD_NUMBER: _ClassVar[int]
    MTU_BYTES_FIELD_NUMBER: _ClassVar[int]
    PSP_FIELD_NUMBER: _ClassVar[int]
    LID_FIELD_NUMBER: _ClassVar[int]
    gid: bytes
    udp_port: int
    qp_num: int
    psn: int
    mtu_bytes: int
    psp: bytes
    lid: int
    def __init__(self, gid: _Optional[bytes] = ..., udp_port: _Optional[int] = ..., qp_num: _Optional[int] = ..., psn: _Optional[int] = ..., mtu_bytes: _Optional[int] = ..., psp: _Optional[bytes] = ..., lid: _Optional[int] = ...) -> None: ...

class PortAddress(_message.Message):
    __slots__ = ("gid", "lid")
    GID_FIELD_NUMBER: _ClassVar[int]
    LID_FIELD_NUMBER: _ClassVar[int]
    gid: bytes
    lid: int
    def __init__(self, gid: _Optional[bytes] = ..., lid: _Optional[int] = ...) -> None: ...

class MemoryRegion(_message.Message):
    __slots__ = ("addr", "length", "rkey")
    ADDR_FIELD_NUMBER: _ClassVar[int]
    LENGTH_FIELD_NUMBER: _ClassVar[int]
    RKEY_FIELD_NUMBER: _ClassVar[int]
    addr: int
    length: int
    rkey: int
    def __init__(self, addr: _Optional[int] = ..., length: _Optional[int] = ..., rkey: _Optional[int] = ...) -> None: ...

class Namespace(_message.Message):
    __slots__ = ("name", "model", "weights_version", "kv_dtype", "quantization", "layout", "block_tokens", "block_bytes", "first_layer", "num_layers", "first_kv_head", "num_kv_heads", "head_dim", "tensor_rank", "tensor_size", "pipeline_rank", "pipeline_size", "context_rank", "context_size", "group", "lora", "engine_key_format", "hash_algorithm", "hash_version")
    NAME_FIELD_NUMBER: _ClassVar[int]
    MODEL_FIELD_NUMBER: _ClassVar[int]
    WEIGHTS_VERSION_FIELD_NUMBER: _ClassVar[int]
    KV_DTYPE_FIELD_NUMBER: _ClassVar[int]
    QUANTIZATION_FIELD_NUMBER: _ClassVar[int]
    LAYOUT_FIELD_NUMBER: _ClassVar[int]
    BLOCK_TOKENS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_BYTES_FIELD_NUMBER: _ClassVar[int]
    FIRST_LAYER_FIELD_NUMBER: _ClassVar[int]
    NUM_LAYERS_FIELD_NUMBER: _ClassVar[int]
    FIRST_KV_HEAD_FIELD_NUMBER: _ClassVar[int]
    NUM_KV_HEADS_FIELD_NUMBER: _ClassVar[int]
    HEAD_DIM_FIELD_NUMBER: _ClassVar[int]
    TENSOR_RANK_FIELD_NUMBER: _ClassVar[int]
    TENSOR_SIZE_FIELD_NUMBER: _ClassVar[int]
    PIPELINE_RANK_FIELD_NUMBER: _ClassVar[int]
    PIPELINE_SIZE_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_RANK_FIELD_NUMBER: _ClassVar[int]
    CONTEXT_SIZE_FIELD_NUMBER: _ClassVar[int]
    GROUP_FIELD_NUMBER: _ClassVar[int]
    LORA_FIELD_NUMBER: _ClassVar[int]
    ENGINE_KEY_FORMAT_FIELD_NUMBER: _ClassVar[int]
    HASH_ALGORITHM_FIELD_NUMBER: _ClassVar[int]
    HASH_VERSION_FIELD_NUMBER: _ClassVar[int]
    name: str
    model: str
    weights_version: str
    kv_dtype: str
    quantization: str
    layout: str
    block_tokens: int
    block_bytes: int
    first_layer: int
    num_layers: int
    first_kv_head: int
    num_kv_heads: int
    head_dim: int
    tensor_rank: int
    tensor_size: int
    pipeline_rank: int
    pipeline_size: int
    context_rank: int
    context_size: int
    group: str
    lora: str
    engine_key_format: str
    hash_algorithm: str
    hash_version: int
    def __init__(self, name: _Optional[str] = ..., model: _Optional[str] = ..., weights_version: _Optional[str] = ..., kv_dtype: _Optional[str] = ..., quantization: _Optional[str] = ..., layout: _Optional[str] = ..., block_tokens: _Optional[int] = ..., block_bytes: _Optional[int] = ..., first_layer: _Optional[int] = ..., num_layers: _Optional[int] = ..., first_kv_head: _Optional[int] = ..., num_kv_heads: _Optional[int] = ..., head_dim: _Optional[int] = ..., tensor_rank: _Optional[int] = ..., tensor_size: _Optional[int] = ..., pipeline_rank: _Optional[int] = ..., pipeline_size: _Optional[int] = ..., context_rank: _Optional[int] = ..., context_size: _Optional[int] = ..., group: _Optional[str] = ..., lora: _Optional[str] = ..., engine_key_format: _Optional[str] = ..., hash_algorithm: _Optional[str] = ..., hash_version: _Optional[int] = ...) -> None: ...

class OwnerName(_message.Message):
    __slots__ = ("id", "name", "engine")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    engine: str
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., engine: _Optional[str] = ...) -> None: ...

class GetCapabilitiesRequest(_message.Message):
    __slots__ = ("client_version",)
    CLIENT_VERSION_FIELD_NUMBER: _ClassVar[int]
    client_version: Version
    def __init__(self, client_version: _Optional[_Union[Version, _Mapping]] = ...) -> None: ...

class GetCapabilitiesResponse(_message.Message):
    __slots__ = ("version", "features", "max_capsule_bytes", "max_keys_per_capsule", "max_queue_depth", "max_block_bytes", "device", "boot_id", "offload", "offload_profile", "transports")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    FEATURES_FIELD_NUMBER: _ClassVar[int]
    MAX_CAPSULE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MAX_KEYS_PER_CAPSULE_FIELD_NUMBER: _ClassVar[int]
    MAX_QUEUE_DEPTH_FIELD_NUMBER: _ClassVar[int]
    MAX_BLOCK_BYTES_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    BOOT_ID_FIELD_NUMBER: _ClassVar[int]
    OFFLOAD_FIELD_NUMBER: _ClassVar[int]
    OFFLOAD_PROFILE_FIELD_NUMBER: _ClassVar[int]
    TRANSPORTS_FIELD_NUMBER: _ClassVar[int]
    version: Version
    features: _containers.RepeatedScalarFieldContainer[str]
    max_capsule_bytes: int
    max_keys_per_capsule: int
    max_queue_depth: int
    max_block_bytes: int
    device: str
    boot_id: bytes
    offload: _containers.RepeatedCompositeFieldContainer[OffloadOperation]
    offload_profile: str
    transports: _containers.RepeatedCompositeFieldContainer[TransportOffer]
    def __init__(self, version: _Optional[_Union[Version, _Mapping]] = ..., features: _Optional[_Iterable[str]] = ..., max_capsule_bytes: _Optional[int] = ..., max_keys_per_capsule: _Optional[int] = ..., max_queue_depth: _Optional[int] = ..., max_block_bytes: _Optional[int] = ..., device: _Optional[str] = ..., boot_id: _Optional[bytes] = ..., offload: _Optional[_Iterable[_Union[OffloadOperation, _Mapping]]] = ..., offload_profile: _Optional[str] = ..., transports: _Optional[_Iterable[_Union[TransportOffer, _Mapping]]] = ...) -> None: ...

class TransportOffer(_message.Message):
    __slots__ = ("name", "ports", "memory_domain", "socket", "addresses", "traffic_class")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PORTS_FIELD_NUMBER: _ClassVar[int]
    MEMORY_DOMAIN_FIELD_NUMBER: _ClassVar[int]
    SOCKET_FIELD_NUMBER: _ClassVar[int]
    ADDRESSES_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_CLASS_FIELD_NUMBER: _ClassVar[int]
    name: str
    ports: int
    memory_domain: str
    socket: str
    addresses: _containers.RepeatedCompositeFieldContainer[PortAddress]
    traffic_class: int
    def __init__(self, name: _Optional[str] = ..., ports: _Optional[int] = ..., memory_domain: _Optional[str] = ..., socket: _Optional[str] = ..., addresses: _Optional[_Iterable[_Union[PortAddress, _Mapping]]] = ..., traffic_class: _Optional[int] = ...) -> None: ...

class OffloadOperation(_message.Message):
    __slots__ = ("algorithm", "undo", "max_buffer_bytes", "key_bytes", "tag_bytes", "bytes_per_second")
    ALGORITHM_FIELD_NUMBER: _ClassVar[int]
    UNDO_FIELD_NUMBER: _ClassVar[int]
    MAX_BUFFER_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    TAG_BYTES_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    algorithm: str
    undo: bool
    max_buffer_bytes: int
    key_bytes: int
    tag_bytes: int
    bytes_per_second: int
    def __init__(self, algorithm: _Optional[str] = ..., undo: bool = ..., max_buffer_bytes: _Optional[int] = ..., key_bytes: _Optional[int] = ..., tag_bytes: _Optional[int] = ..., bytes_per_second: _Optional[int] = ...) -> None: ...

class OpenSessionRequest(_message.Message):
    __slots__ = ("client_version", "client_name", "namespace", "endpoint", "regions", "queue_depth", "pipeline", "service_class", "cache_layout", "transport_reason", "lacks_rdma", "follows_clears", "lacks_shm")
    CLIENT_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLIENT_NAME_FIELD_NUMBER: _ClassVar[int]
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    QUEUE_DEPTH_FIELD_NUMBER: _ClassVar[int]
    PIPELINE_FIELD_NUMBER: _ClassVar[int]
    SERVICE_CLASS_FIELD_NUMBER: _ClassVar[int]
    CACHE_LAYOUT_FIELD_NUMBER: _ClassVar[int]
    TRANSPORT_REASON_FIELD_NUMBER: _ClassVar[int]
    LACKS_RDMA_FIELD_NUMBER: _ClassVar[int]
    FOLLOWS_CLEARS_FIELD_NUMBER: _ClassVar[int]
    LACKS_SHM_FIELD_NUMBER: _ClassVar[int]
    client_version: Version
    client_name: str
    namespace: Namespace
    endpoint: QpEndpoint
    regions: _containers.RepeatedCompositeFieldContainer[MemoryRegion]
    queue_depth: int
    pipeline: str
    service_class: str
    cache_layout: CacheLayout
    transport_reason: str
    lacks_rdma: bool
    follows_clears: bool
    lacks_shm: bool
    def __init__(self, client_version: _Optional[_Union[Version, _Mapping]] = ..., client_name: _Optional[str] = ..., namespace: _Optional[_Union[Namespace, _Mapping]] = ..., endpoint: _Optional[_Union[QpEndpoint, _Mapping]] = ..., regions: _Optional[_Iterable[_Union[MemoryRegion, _Mapping]]] = ..., queue_depth: _Optional[int] = ..., pipeline: _Optional[str] = ..., service_class: _Optional[str] = ..., cache_layout: _Optional[_Union[CacheLayout, _Mapping]] = ..., transport_reason: _Optional[str] = ..., lacks_rdma: bool = ..., follows_clears: bool = ..., lacks_shm: bool = ...) -> None: ...

class CacheLayout(_message.Message):
    __slots__ = ("model", "rotation", "numbers")
    MODEL_FIELD_NUMBER: _ClassVar[int]
    ROTATION_FIELD_NUMBER: _ClassVar[int]
    NUMBERS_FIELD_NUMBER: _ClassVar[int]
    model: str
    rotation: str
    numbers: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, model: _Optional[str] = ..., rotation: _Optional[str] = ..., numbers: _Optional[_Iterable[int]] = ...) -> None: ...

class OpenSessionResponse(_message.Message):
    __slots__ = ("name", "session_id", "endpoint", "queue_depth", "pipeline", "boot_id", "probe_regions", "generation", "start_generation", "clears", "lanes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    SESSION_ID_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    QUEUE_DEPTH_FIELD_NUMBER: _ClassVar[int]
    PIPELINE_FIELD_NUMBER: _ClassVar[int]
    BOOT_ID_FIELD_NUMBER: _ClassVar[int]
    PROBE_REGIONS_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    START_GENERATION_FIELD_NUMBER: _ClassVar[int]
    CLEARS_FIELD_NUMBER: _ClassVar[int]
    LANES_FIELD_NUMBER: _ClassVar[int]
    name: str
    session_id: int
    endpoint: QpEndpoint
    queue_depth: int
    pipeline: str
    boot_id: bytes
    probe_regions: _containers.RepeatedCompositeFieldContainer[MemoryRegion]
    generation: int
    start_generation: int
    clears: ClearTimes
    lanes: int
    def __init__(self, name: _Optional[str] = ..., session_id: _Optional[int] = ..., endpoint: _Optional[_Union[QpEndpoint, _Mapping]] = ..., queue_depth: _Optional[int] = ..., pipeline: _Optional[str] = ..., boot_id: _Optional[bytes] = ..., probe_regions: _Optional[_Iterable[_Union[MemoryRegion, _Mapping]]] = ..., generation: _Optional[int] = ..., start_generation: _Optional[int] = ..., clears: _Optional[_Union[ClearTimes, _Mapping]] = ..., lanes: _Optional[int] = ...) -> None: ...

class ClearTimes(_message.Message):
    __slots__ = ("start_ms", "cleared_ms", "now_ms")
    START_MS_FIELD_NUMBER: _ClassVar[int]
    CLEARED_MS_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    start_ms: int
    cleared_ms: int
    now_ms: int
    def __init__(self, start_ms: _Optional[int] = ..., cleared_ms: _Optional[int] = ..., now_ms: _Optional[int] = ...) -> None: ...

class WatchSessionRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class WatchSessionResponse(_message.Message):
    __slots__ = ("state", "reason")
    STATE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    state: SessionState
    reason: str
    def __init__(self, state: _Optional[_Union[SessionState, str]] = ..., reason: _Optional[str] = ...) -> None: ...

class RegisterMemoryRequest(_message.Message):
    __slots__ = ("name", "regions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REGIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    regions: _containers.RepeatedCompositeFieldContainer[MemoryRegion]
    def __init__(self, name: _Optional[str] = ..., regions: _Optional[_Iterable[_Union[MemoryRegion, _Mapping]]] = ...) -> None: ...

class RegisterMemoryResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DeregisterMemoryRequest(_message.Message):
    __slots__ = ("name", "rkeys")
    NAME_FIELD_NUMBER: _ClassVar[int]
    RKEYS_FIELD_NUMBER: _ClassVar[int]
    name: str
    rkeys: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, name: _Optional[str] = ..., rkeys: _Optional[_Iterable[int]] = ...) -> None: ...

class DeregisterMemoryResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ReplaceFlowRequest(_message.Message):
    __slots__ = ("name", "number", "endpoint")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    name: str
    number: int
    endpoint: QpEndpoint
    def __init__(self, name: _Optional[str] = ..., number: _Optional[int] = ..., endpoint: _Optional[_Union[QpEndpoint, _Mapping]] = ...) -> None: ...

class ReplaceFlowResponse(_message.Message):
    __slots__ = ("endpoint",)
    ENDPOINT_FIELD_NUMBER: _ClassVar[int]
    endpoint: QpEndpoint
    def __init__(self, endpoint: _Optional[_Union[QpEndpoint, _Mapping]] = ...) -> None: ...

class ReportDropsRequest(_message.Message):
    __slots__ = ("name", "nonfinite_blocks", "refused_without_plugin", "saved_tokens", "sessions_in_doubt")
    NAME_FIELD_NUMBER: _ClassVar[int]
    NONFINITE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    REFUSED_WITHOUT_PLUGIN_FIELD_NUMBER: _ClassVar[int]
    SAVED_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_IN_DOUBT_FIELD_NUMBER: _ClassVar[int]
    name: str
    nonfinite_blocks: int
    refused_without_plugin: int
    saved_tokens: int
    sessions_in_doubt: int
    def __init__(self, name: _Optional[str] = ..., nonfinite_blocks: _Optional[int] = ..., refused_without_plugin: _Optional[int] = ..., saved_tokens: _Optional[int] = ..., sessions_in_doubt: _Optional[int] = ...) -> None: ...

class ReportDropsResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CloseSessionRequest(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class CloseSessionResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetStatsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StoreStats(_message.Message):
    __slots__ = ("capacity_blocks", "block_bytes", "blocks", "bytes", "hits", "misses", "stored", "already_stored", "evicted", "deleted", "aborted", "refused", "pinned", "writing", "policy_faults", "capacity_bytes", "used_bytes", "moved_bytes")
    CAPACITY_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BLOCK_BYTES_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    HITS_FIELD_NUMBER: _ClassVar[int]
    MISSES_FIELD_NUMBER: _ClassVar[int]
    STORED_FIELD_NUMBER: _ClassVar[int]
    ALREADY_STORED_FIELD_NUMBER: _ClassVar[int]
    EVICTED_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    ABORTED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    PINNED_FIELD_NUMBER: _ClassVar[int]
    WRITING_FIELD_NUMBER: _ClassVar[int]
    POLICY_FAULTS_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    MOVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    capacity_blocks: int
    block_bytes: int
    blocks: int
    bytes: int
    hits: int
    misses: int
    stored: int
    already_stored: int
    evicted: int
    deleted: int
    aborted: int
    refused: int
    pinned: int
    writing: int
    policy_faults: int
    capacity_bytes: int
    used_bytes: int
    moved_bytes: int
    def __init__(self, capacity_blocks: _Optional[int] = ..., block_bytes: _Optional[int] = ..., blocks: _Optional[int] = ..., bytes: _Optional[int] = ..., hits: _Optional[int] = ..., misses: _Optional[int] = ..., stored: _Optional[int] = ..., already_stored: _Optional[int] = ..., evicted: _Optional[int] = ..., deleted: _Optional[int] = ..., aborted: _Optional[int] = ..., refused: _Optional[int] = ..., pinned: _Optional[int] = ..., writing: _Optional[int] = ..., policy_faults: _Optional[int] = ..., capacity_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., moved_bytes: _Optional[int] = ...) -> None: ...

class NamespaceTraffic(_message.Message):
    __slots__ = ("keys_looked_up", "keys_found", "stored_bytes", "retrieved_bytes", "keys_requested", "keys_retrieved", "keys_lacked")
    KEYS_LOOKED_UP_FIELD_NUMBER: _ClassVar[int]
    KEYS_FOUND_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETRIEVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEYS_REQUESTED_FIELD_NUMBER: _ClassVar[int]
    KEYS_RETRIEVED_FIELD_NUMBER: _ClassVar[int]
    KEYS_LACKED_FIELD_NUMBER: _ClassVar[int]
    keys_looked_up: int
    keys_found: int
    stored_bytes: int
    retrieved_bytes: int
    keys_requested: int
    keys_retrieved: int
    keys_lacked: int
    def __init__(self, keys_looked_up: _Optional[int] = ..., keys_found: _Optional[int] = ..., stored_bytes: _Optional[int] = ..., retrieved_bytes: _Optional[int] = ..., keys_requested: _Optional[int] = ..., keys_retrieved: _Optional[int] = ..., keys_lacked: _Optional[int] = ...) -> None: ...

class NamespaceStats(_message.Message):
    __slots__ = ("namespace", "sessions", "traffic")
    NAMESPACE_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    namespace: Namespace
    sessions: int
    traffic: NamespaceTraffic
    def __init__(self, namespace: _Optional[_Union[Namespace, _Mapping]] = ..., sessions: _Optional[int] = ..., traffic: _Optional[_Union[NamespaceTraffic, _Mapping]] = ...) -> None: ...

class GetStatsResponse(_message.Message):
    __slots__ = ("boot_id", "uptime_ms", "sessions", "draining", "store", "namespaces", "commands", "device_counters", "device", "kvlane_version", "namespaces_left_out", "traffic", "conditions", "members", "tenants", "conversations", "trouble_counters", "transports", "away_members", "hit_curve", "is_starting", "max_sessions", "hosts")
    class CommandsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class DeviceCountersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class ConditionsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    class MembersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    class ConversationsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    BOOT_ID_FIELD_NUMBER: _ClassVar[int]
    UPTIME_MS_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    DRAINING_FIELD_NUMBER: _ClassVar[int]
    STORE_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    COMMANDS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_COUNTERS_FIELD_NUMBER: _ClassVar[int]
    DEVICE_FIELD_NUMBER: _ClassVar[int]
    KVLANE_VERSION_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_LEFT_OUT_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    TENANTS_FIELD_NUMBER: _ClassVar[int]
    CONVERSATIONS_FIELD_NUMBER: _ClassVar[int]
    TROUBLE_COUNTERS_FIELD_NUMBER: _ClassVar[int]
    TRANSPORTS_FIELD_NUMBER: _ClassVar[int]
    AWAY_MEMBERS_FIELD_NUMBER: _ClassVar[int]
    HIT_CURVE_FIELD_NUMBER: _ClassVar[int]
    IS_STARTING_FIELD_NUMBER: _ClassVar[int]
    MAX_SESSIONS_FIELD_NUMBER: _ClassVar[int]
    HOSTS_FIELD_NUMBER: _ClassVar[int]
    boot_id: bytes
    uptime_ms: int
    sessions: int
    draining: bool
    store: StoreStats
    namespaces: _containers.RepeatedCompositeFieldContainer[NamespaceStats]
    commands: _containers.ScalarMap[str, int]
    device_counters: _containers.ScalarMap[str, int]
    device: str
    kvlane_version: str
    namespaces_left_out: int
    traffic: NamespaceTraffic
    conditions: _containers.ScalarMap[str, str]
    members: _containers.ScalarMap[str, int]
    tenants: _containers.RepeatedCompositeFieldContainer[TenantStats]
    conversations: _containers.ScalarMap[str, int]
    trouble_counters: _containers.RepeatedScalarFieldContainer[str]
    transports: _containers.RepeatedCompositeFieldContainer[TransportUse]
    away_members: _containers.RepeatedScalarFieldContainer[str]
    hit_curve: HitCurve
    is_starting: bool
    max_sessions: int
    hosts: _containers.RepeatedCompositeFieldContainer[HostSessions]
    def __init__(self, boot_id: _Optional[bytes] = ..., uptime_ms: _Optional[int] = ..., sessions: _Optional[int] = ..., draining: bool = ..., store: _Optional[_Union[StoreStats, _Mapping]] = ..., namespaces: _Optional[_Iterable[_Union[NamespaceStats, _Mapping]]] = ..., commands: _Optional[_Mapping[str, int]] = ..., device_counters: _Optional[_Mapping[str, int]] = ..., device: _Optional[str] = ..., kvlane_version: _Optional[str] = ..., namespaces_left_out: _Optional[int] = ..., traffic: _Optional[_Union[NamespaceTraffic, _Mapping]] = ..., conditions: _Optional[_Mapping[str, str]] = ..., members: _Optional[_Mapping[str, int]] = ..., tenants: _Optional[_Iterable[_Union[TenantStats, _Mapping]]] = ..., conversations: _Optional[_Mapping[str, int]] = ..., trouble_counters: _Optional[_Iterable[str]] = ..., transports: _Optional[_Iterable[_Union[TransportUse, _Mapping]]] = ..., away_members: _Optional[_Iterable[str]] = ..., hit_curve: _Optional[_Union[HitCurve, _Mapping]] = ..., is_starting: bool = ..., max_sessions: _Optional[int] = ..., hosts: _Optional[_Iterable[_Union[HostSessions, _Mapping]]] = ...) -> None: ...

class HostSessions(_message.Message):
    __slots__ = ("address", "transport", "sessions")
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    TRANSPORT_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    address: str
    transport: str
    sessions: int
    def __init__(self, address: _Optional[str] = ..., transport: _Optional[str] = ..., sessions: _Optional[int] = ...) -> None: ...

class HitCurve(_message.Message):
    __slots__ = ("capacity_bytes", "hit_rates", "misses")
    class HitRatesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    class MissesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: float
        def __init__(self, key: _Optional[str] = ..., value: _Optional[float] = ...) -> None: ...
    CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    HIT_RATES_FIELD_NUMBER: _ClassVar[int]
    MISSES_FIELD_NUMBER: _ClassVar[int]
    capacity_bytes: int
    hit_rates: _containers.ScalarMap[str, float]
    misses: _containers.ScalarMap[str, float]
    def __init__(self, capacity_bytes: _Optional[int] = ..., hit_rates: _Optional[_Mapping[str, float]] = ..., misses: _Optional[_Mapping[str, float]] = ...) -> None: ...

class TransportUse(_message.Message):
    __slots__ = ("name", "reason", "sessions")
    NAME_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    name: str
    reason: str
    sessions: int
    def __init__(self, name: _Optional[str] = ..., reason: _Optional[str] = ..., sessions: _Optional[int] = ...) -> None: ...

class TenantStats(_message.Message):
    __slots__ = ("name", "blocks", "share_blocks", "stored_bytes", "most_stored_bytes", "pipeline", "used_bytes", "share_bytes", "gb_per_s", "in_flight", "offload_cores", "settings", "traffic", "refused_commands")
    class SettingsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    BLOCKS_FIELD_NUMBER: _ClassVar[int]
    SHARE_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    MOST_STORED_BYTES_FIELD_NUMBER: _ClassVar[int]
    PIPELINE_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    SHARE_BYTES_FIELD_NUMBER: _ClassVar[int]
    GB_PER_S_FIELD_NUMBER: _ClassVar[int]
    IN_FLIGHT_FIELD_NUMBER: _ClassVar[int]
    OFFLOAD_CORES_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    TRAFFIC_FIELD_NUMBER: _ClassVar[int]
    REFUSED_COMMANDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    blocks: _containers.RepeatedScalarFieldContainer[int]
    share_blocks: _containers.RepeatedScalarFieldContainer[int]
    stored_bytes: int
    most_stored_bytes: int
    pipeline: str
    used_bytes: _containers.RepeatedScalarFieldContainer[int]
    share_bytes: _containers.RepeatedScalarFieldContainer[int]
    gb_per_s: float
    in_flight: int
    offload_cores: float
    settings: _containers.ScalarMap[str, str]
    traffic: NamespaceTraffic
    refused_commands: int
    def __init__(self, name: _Optional[str] = ..., blocks: _Optional[_Iterable[int]] = ..., share_blocks: _Optional[_Iterable[int]] = ..., stored_bytes: _Optional[int] = ..., most_stored_bytes: _Optional[int] = ..., pipeline: _Optional[str] = ..., used_bytes: _Optional[_Iterable[int]] = ..., share_bytes: _Optional[_Iterable[int]] = ..., gb_per_s: _Optional[float] = ..., in_flight: _Optional[int] = ..., offload_cores: _Optional[float] = ..., settings: _Optional[_Mapping[str, str]] = ..., traffic: _Optional[_Union[NamespaceTraffic, _Mapping]] = ..., refused_commands: _Optional[int] = ...) -> None: ...

class DrainRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class DrainResponse(_message.Message):
    __slots__ = ("sessions",)
    SESSIONS_FIELD_NUMBER: _ClassVar[int]
    sessions: int
    def __init__(self, sessions: _Optional[int] = ...) -> None: ...

class CancelDrainRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class CancelDrainResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...
