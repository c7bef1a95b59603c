"""The limits that driver and agent share."""

from __future__ import annotations

KEY_BYTES = 32

CAPSULE_VERSION = 1
MAX_CAPSULE_BYTES = 65536
"""The largest command or response capsule; each receive buffer has this size."""

MAX_KEYS_PER_CAPSULE = 1024
"""The most keys of one command; they must fit a capsule together with their descriptors."""

DEFAULT_QUEUE_DEPTH = 32
MAX_QUEUE_DEPTH = 256
"""Commands a session may have in flight (its credits)."""

CREDIT_SLACK = 2
"""Receive buffers beyond the credits, so that an excess is answered and not just RNR-NAKed."""

MAX_TRUSTED = 1024
"""The most trusted networks of an agent, and the most trusted users."""
MAX_SUBSCRIBERS = 256
"""The most connections to an agent's ports for KV events."""
MAX_SESSIONS, MAX_PEER_SESSIONS = 4096, 256
DEFAULT_SESSIONS = 1024
"""100 pods of vLLM with eight ranks take 900."""
DEEP_SESSIONS, DEEP_FLOWS = 64, 96
"""The most default sessions with more than ``SHALLOW_QUEUE_DEPTH``, and their flows in all."""
SHALLOW_QUEUE_DEPTH = 8
"""The credits of further default sessions. A host can fill a buffer for each at any time."""
MAX_WORKERS = 64
MAX_NAMED_PORTS = 16
"""Ports of RDMA devices in the option ``device``."""
MAX_PORT_ADDRESSES = 64
"""Addresses of its RDMA ports that an agent tells to hosts."""
MAX_HOST_PATHS = 2 * MAX_NAMED_PORTS
"""Pairs of port and address through which a host tries to reach an agent."""
MAX_PORT_REGIONS = 1 << 16
"""Memory regions of one opened RDMA port; a power of two."""
GID_BYTES = 16
SOFT_ROCE_COMPLETIONS = 32767
"""The entries of soft-RoCE's largest completion queue. Cards have millions."""
MAX_DEVICE_QUEUES = 1 << 16
"""Completion queues and queue pairs of one opened RDMA device; a power of two."""
MAX_DEVICE_ADDRESSES = 32
"""Addresses of the machine that one device of ``kvlane run`` takes."""
MAX_DEVICE_FAULTS = 1024
"""Device faults in one plan, for one device."""
MAX_FAULT_CALL = 10**15
MAX_FAULT_TIME_S = 86400
MAX_STALL_MS = 600_000
MAX_TESTING_THREADS = 8
"""The threads with which a rank of vLLM tests its saves for NaN."""
MAX_CHANNELS = 16
"""Processors that copy together for one device of the pcie link."""
MAX_REGIONS_PER_SESSION = 1024
MAX_CUSTOMER_KEYS = 10_000
"""The most customers of one tenant that have data keys, counted in each of its namespaces."""
MAX_TENANT_ENTRIES = 1024
MAX_OWNER_NAMES = 1 << 15
"""The names in ``owners.log``. The blocks of further namespaces record only their tenant."""
MAX_CLEARED_NAMES = 4096
"""The tenants and namespaces with a generation of their own. One more raises that of all."""
MAX_UNREPEATED_NAMES = MAX_CLEARED_NAMES // 2
"""The record's entries since a node's oldest open miss. The other half is for their repeats."""
FOREIGN_TRANSFER_WAIT_S = 10
"""Time for which a reset of vLLM waits for another connector's transfers and held requests."""
MAX_DOUBTFUL_HITS = 32
"""The requests that an engine's block keeps from saving because it may have been cleared. The
engine then drops that block."""
MAX_DOUBT_S = 60
"""The time for which such blocks keep an engine from saving that can drop only its whole cache."""
MAX_TENANT_SHARES = 16
"""The most tenants with a share on one agent."""

MAX_NAMESPACE_FIELD_CHARS = 512
"""The longest text in a namespace, such as a model's path; all texts must fit one message."""

MIN_BLOCK_BYTES = 64
MAX_BLOCK_BYTES = 1 << 30
MAX_DEFAULT_BLOCK_BYTES = 256 << 20
NOMINAL_BLOCK_BYTES = 1 << 20
"""Without ``store.block_bytes``, the limit for blocks lies between these two if the tiers allow."""
MIN_DEFAULT_CAPACITY_BYTES = 64 << 10
MAX_DEFAULT_SLOTS = 1 << 22
"""A tier has more slots only if it holds more blocks of ``store.block_bytes``, or of 1 MiB."""

MAX_STEPS = 8
"""The most steps of one offload job."""
MAX_AAD_BYTES = 1024
MAX_CUSTOM_STEPS = 64
MAX_HUNG_TENANTS = 4
"""With calls of so many tenants hanging in it, a custom step is off for all."""
MIN_BENCH_BLOCK_BYTES, MAX_BENCH_BLOCK_BYTES, MAX_BENCH_SIZES = 1 << 10, 64 << 20, 16
MAX_BENCH_S = 3600
MAX_STEP_ARGUMENT_BYTES = 16 << 10
"""The arguments of a call's custom steps together. They travel in each of its capsules."""
MAX_APPLIED_KEYS = 128
"""The keys of a RETRIEVE with a step. Its blocks stay pinned until the last has passed the step."""
MAX_STEP_RATIO = 16
MAX_STEP_TIMEOUT_MS = 600_000
MAX_OFFLOAD_THREADS = 6
MAX_PIPELINE_SHRINK = 16
"""A block that passes a pipeline may be so many times as large as ``store.block_bytes``."""

MAX_PATIENCE_MS = 10_000
"""An agent's longest wait for room or for another writer; a third of the driver's timeout."""
MAX_SAVE_BACKLOG_BYTES = 16 << 30
"""A rank drops new saves while so many bytes wait: 131,072 tokens of Llama 3.1 8B."""

MAX_ANNOUNCED_BLOCKS = 1 << 20
"""The most blocks that one engine announces to routers as stored in an agent."""

MAX_CONVERSATION_NAME_CHARS = 256
MAX_CONVERSATION_TOKENS = 1 << 22
MAX_CONVERSATION_BLOCKS = 1 << 18
"""The limits of one version, whose list of blocks must fit one answer."""
MAX_CONVERSATION_VERSIONS = 1024
MAX_WRITTEN_BLOCKS, MAX_WRITTEN_TOKENS = 1 << 12, 1 << 19
"""The limits of one call that adds to a draft; a block has at most so many tokens too."""
MAX_JOINED_BLOCKS = 1 << 16
MAX_SESSION_DRAFT_BYTES, MAX_DRAFT_BYTES = 192 << 20, 512 << 20
"""The agent's memory for the lists of uncommitted blocks: of one session, and of all."""
MAX_BLOCK_AGE_S = 10 * 365 * 86_400
MAX_LEASES = 16
MAX_HOLD_S = 30 * 86_400
MAX_ENGINE_HOLD_S = 86_400
"""The hints of an engine's clients are cut to this time."""
LEAST_REPLACEMENT_GAP_S = 10
"""An engine's clients replace one prompt's blocks in this time, since each costs synced DELETEs."""
MAX_WAITING_REFRESHES = 256
"""The prompts of one engine that wait to be marked as used at the agent; others are skipped."""
MAX_WATCHED_ANSWERS = 16_384
"""The last answers of one engine for which it notices whether a later prompt repeats them."""
MAX_PLANNED_ANSWER_TOKENS, MAX_PLANNED_ANSWER_BLOCKS = 1 << 17, 1 << 27
"""The planner cuts each answer to so many tokens, and refuses more blocks in all answers."""
MAX_TEMPLATE_BYTES = 16 << 20
"""The part of a file with a chat template that is searched for signs of reasoning."""
MAX_WAITING_COMMITS = 1024
"""The ended requests of one engine that may wait to become versions."""
CONVERSATIONS_PER_PAGE = 256
CATALOGUE_PART, LEAST_DEFAULT_CATALOGUE_BYTES = 4096, 256 << 20
"""The catalogue's default limit: this part of the nvme tier, and at least so many bytes."""

MAX_STRIPED_DIRECTORIES = 16
PACK_BYTES = 16 << 20
"""A pack of a backup has at most this size, or one block."""
MAX_BACKUP_MANIFEST_BYTES = (1 << 31) - 1
"""The limit of protobuf, for a manifest and for each of its parts."""
BACKUP_PART_BLOCKS = 8192
"""A part of a manifest lists up to so many blocks."""
BACKUP_PART_CATALOGUE_BYTES = 4 << 20
"""A part of conversations ends with the one that brings it to this size."""
BACKUP_LISTING_PAGE = 1000
"""The objects of a target that are listed at once."""
MAX_BACKUPS = 10_000
"""The most backups in one target."""

MAX_TABLES_BYTES = 16 << 30
MAX_TABLES_HEADER_BYTES = 64 << 10
MAX_TABLES_FILES = 64
"""The sizes of a file with a model's tables, and their number in an agent's directory."""
MAX_CODEC_CONTEXTS, MAX_CODEC_TOKENS = 4096, 1 << 17
"""The contexts of one ``kvlane codec`` command, and the tokens of each."""
MAX_TOKEN_POSITION = (1 << 32) - 2
MAX_LOSSY_PASSES = 2
"""A block passes a calibrated step so often at most; then it is kept as it is."""

DEFAULT_CONTROL_PORT = 50057
MAX_FABRIC_HOSTS, MAX_FABRIC_SWITCHES, MAX_FABRIC_CABLES = 2048, 512, 8192
MAX_FABRIC_CONNECTIONS, MAX_PORT_CONNECTIONS, MAX_FABRIC_FLOWS = 16_384, 4000, 200_000
MAX_FLOW_BYTES, MAX_FABRIC_BYTES = 256 << 20, 256 << 30
MAX_SCENARIO_BYTES, MAX_FABRIC_FILE_BYTES = 256 << 10, 32 << 20
"""The sizes of a scenario for ``kvlane fabric simulate``. Connections count while open."""
MAX_FABRIC_PACKETS = 600_000
"""Frames in all its buffers and links at one time; each takes 4.3 KB."""
MAX_SWITCH_BUFFER_BYTES = 1 << 30
MAX_LIVE_SWITCH_PORTS = 64

MAX_UNIDENTIFIED_CONNECTIONS = 1024
"""The connections to an agent's port that have shown neither a ticket nor a gRPC client."""

ROCE_V2_UDP_PORT = 4791

MAX_TRANSFER_THREADS, DEFAULT_TRANSFER_THREADS = 16, 8
"""The threads at each end that move one session's large calls."""
MAX_FLOWS = MAX_TRANSFER_THREADS + 1
"""The queue pairs of one session. The first keeps the small commands."""
MAX_DIALS = 1024
MAX_HELD_DIALS = 32
"""The connections that a host tries, and holds at once, to find its agent behind a balancer."""
MAX_TCP_QUEUE_PAIRS = 1 << 12
MAX_TCP_REGIONS = 1 << 14
"""The limits of one device of the tcp backend; both are powers of two."""
MAX_TCP_FRAME_BYTES = 256 << 10
"""A frame's payload stays in the processor's cache between its checksum and its copy."""
MAX_MAPPED_BYTES = 16 << 20
"""The ordinary buffers of one command on TCP, unless a single block is longer."""
MAX_TCP_READS = 256
"""The READs that one end of a data connection may await."""
MAX_TCP_READ_BYTES = 32 << 20
"""The payload of those READs, at which an agent posts no more."""
MAX_TCP_PUSHES = 16
"""The STOREs of one data connection whose payload the agent keeps ahead of their READs."""
MAX_TCP_BUFFERS = 64
TCP_BUFFER_BYTES = 320 << 10
"""The buffers of one tcp device, for pushes and for short frames that share a system call."""
MAX_REASON_CHARS = 512
"""The text in which a host tells why it has taken a transport."""
PROBE_BYTES = 256 << 10
"""The size of the two regions of a lane with which hosts test their path."""

MAX_SAMPLED_KEYS = 1 << 16
"""The keys that an agent's hit curve remembers."""
LEAST_SAMPLED_LOOKUPS = 1000
"""The sampled keys that hosts must have looked up before the curve is shown."""
SAMPLE_RING_BYTES = 256 << 10
RECORDING_RING_BYTES = 2 << 20
"""The two rings of a lane. The second exists only during a recording."""
MAX_RECORDING_S = 7 * 86_400

CONTROL_MAJOR = 1
CONTROL_MINOR = 7
CONTROL_PATCH = 0
"""Version of the control API and the capsules (semantic versioning)."""
OLDEST_PEER_RELEASE, OLDEST_CONTROL_MINOR = "0.3.0", 7
"""Hosts, agents and nodes of earlier releases are refused."""

assert 64 + MAX_KEYS_PER_CAPSULE * (KEY_BYTES + 24) <= MAX_CAPSULE_BYTES
assert DEFAULT_QUEUE_DEPTH <= MAX_QUEUE_DEPTH

# The files that users name; scripts/write-reference puts these into docs/reference/limits.md.
MAX_SETTINGS_FILE_BYTES = 16 << 20
"""A file that is read whole and has no other limit: settings, profiles, policies and keys."""
MAX_YAML_DEPTH = 50
MAX_YAML_VALUES = 100_000
MAX_PEM_FILE_BYTES = 1 << 20
MAX_RECORD_CHARS = 256 << 20
"""A record of a streamed file, with the blank lines before it."""
MAX_SORTED_TRACE_BYTES = 64 << 30
"""The temporary file in which a trace is sorted; a block takes 8 bytes of it."""
MAX_PASSAGE_FILES = 10_000
MAX_PASSAGES_CHARS = 64 << 20
"""The beginning of a text, from which passages are taken."""
LOG_TAIL_BYTES = 2 << 20
"""The end of a log, which a support bundle takes."""
MAX_PIPED_LOG_BYTES = 1 << 30
"""A log whose end can only be reached by reading all of it."""
WRITER_WAIT_S = 10
"""Time for which a named pipe may lack a writer."""
