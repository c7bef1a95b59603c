"""The sections of the agent's settings that the driver also needs, for ``emulated:`` targets.

``dpu_agent.config`` declares the other sections and joins them all into ``AgentConfig``. A target
takes those too, by their full names.
"""

from __future__ import annotations

from dataclasses import dataclass

from kvlane.base.settings.config import BYTES, parse_endpoint, setting
from kvlane.errors import ConfigError
from kvlane.limits import (
    MAX_BLOCK_BYTES,
    MAX_CHANNELS,
    MAX_WORKERS,
    MIN_BLOCK_BYTES,
    MIN_DEFAULT_CAPACITY_BYTES,
)

POLICY_NAMES = {
    "arc",
    "clock",
    "clock_age",
    "lfu",
    "lfu_decay",
    "lru",
    "lru_k",
    "mq",
    "reuse",
    "s3_fifo",
    "sieve",
    "two_q",
    "w_tinylfu",
}
"""The keys of ``dpu_agent.cache.policy.registry.POLICIES``; a test compares the two."""
DEFAULT_SPIN_US = 50
_PREFETCH_MODES = ("none", "match", "next_turn")


def check_block_bytes(block_bytes: int) -> None:
    """Raise ``ConfigError`` for a limit for blocks that is set, and too small."""
    if 0 < block_bytes < MIN_BLOCK_BYTES:
        raise ConfigError(
            f"block_bytes: {block_bytes} is out of range; expected at least {MIN_BLOCK_BYTES}, or 0"
        )


@dataclass(frozen=True, slots=True)
class StoreConfig:
    """The dram tier: the agent's memory for blocks."""

    capacity_bytes: int = setting(
        1 << 30,
        "Memory for blocks, which blocks of all sizes share.",
        unit=BYTES,
        rule="Leave 4 GB of the DPU's memory, and more for the index of an SSD tier.",
    )
    block_bytes: int = setting(
        0,
        "Length of the longest block; 0 allows an eighth of the smallest tier, 1 to 256 MiB.",
        unit=BYTES,
        rule="Set it only for longer blocks, or for very many below 4 KiB.",
        minimum=0,
        maximum=MAX_BLOCK_BYTES,
    )
    policy: str = setting("lru", "Eviction policy of the dram tier.", choices=POLICY_NAMES)

    def validate(self) -> None:
        """Raise ``ConfigError`` if no block fits."""
        check_block_bytes(self.block_bytes)
        self.require_one_block("capacity_bytes", self.capacity_bytes)

    def require_one_block(self, name: str, capacity_bytes: int) -> None:
        """Raise ``ConfigError`` if the capacity setting ``name`` is smaller than one block."""
        if not self.block_bytes and capacity_bytes < MIN_DEFAULT_CAPACITY_BYTES:
            raise ConfigError(
                f"{name} ({capacity_bytes}) is below {MIN_DEFAULT_CAPACITY_BYTES} bytes; raise it, "
                f"with a unit such as GiB"
            )
        if capacity_bytes < self.block_bytes:
            raise ConfigError(
                f"{name} ({capacity_bytes}) must hold at least one block of store.block_bytes "
                f"({self.block_bytes}); raise the capacity or lower the block size"
            )


@dataclass(frozen=True, slots=True)
class HbmConfig:
    """The hbm tier: GPU memory above dram for the most used blocks, reached over PCIe."""

    capacity_bytes: int = setting(0, "Size of the hbm tier; 0 turns it off.", unit=BYTES, minimum=0)
    memory: str = setting(
        "host",
        "Kind of memory: cuda uses a GPU, host emulates one in ordinary memory.",
        choices=("host", "cuda"),
        rule="cuda needs the extra kvlane[cuda] and a NIC that can register GPU memory.",
    )
    cuda_device: int = setting(0, "CUDA index of the GPU.", minimum=0)
    policy: str = setting("lru", "Eviction policy of the hbm tier.", choices=POLICY_NAMES)
    prefetch: str = setting(
        "match", "When to prefetch blocks from dram; see nvme.prefetch.", choices=_PREFETCH_MODES
    )
    prefetch_bytes_per_s: int = setting(
        2 << 30,
        "Rate limit for prefetching into hbm; 0 means no limit.",
        unit=BYTES,
        rule="Leave part of the PCIe bandwidth for the commands of hosts.",
        minimum=0,
    )


@dataclass(frozen=True, slots=True)
class NvmeConfig:
    """The SSD tier: files that hold the blocks demoted from main memory."""

    directories: str = setting(
        "",
        "Directories of the SSD tier; empty turns the tier off.",
        rule="Use one per device, and let nothing else write there. Blocks survive a restart.",
        separator=":",
    )
    capacity_bytes: int = setting(
        16 << 30,
        "Most space to use in each directory; it is allocated on demand.",
        unit=BYTES,
        rule="Leave a tenth of the device free, so that it does not slow down.",
    )
    parity: int = setting(
        0,
        "Directories that may be lost at once: 1 is RAID 5, and 2 is RAID 6.",
        rule="It needs two directories more, and 16 at most. It is fixed when the files are made.",
        minimum=0,
        maximum=2,
    )
    segment_bytes: int = setting(
        0,
        "Size of a segment file; 0 keeps that of existing files, or else follows capacity_bytes.",
        unit=BYTES,
        rule="Space is reclaimed in whole files, and capacity_bytes must hold four of them.",
    )
    mean_block_bytes: int = setting(
        0,
        "Average block length, which sets the tier's number of slots; 0 follows capacity_bytes.",
        unit=BYTES,
        rule="Set it for small blocks in more than 64 GiB, and to bound the index of large files. "
        "`kvlane size` prints the value for a model.",
        minimum=0,
    )
    policy: str = setting("lru", "Eviction policy of the SSD tier.", choices=POLICY_NAMES)
    read_depth: int = setting(
        16, "Reads in flight per directory, beside those of the lanes.", minimum=1
    )
    write_depth: int = setting(8, "Writes in flight per directory.", minimum=1)
    prefetch: str = setting(
        "match",
        "When to prefetch blocks into dram: never (none), when a MATCH finds them (match), or also "
        "before the expected next turn of a conversation (next_turn).",
        choices=_PREFETCH_MODES,
        rule="Compare nvme_prefetch_useful with nvme_prefetch_wasted before keeping next_turn.",
    )
    prefetch_bytes_per_s: int = setting(
        256 << 20,
        "Rate limit for prefetching into dram; 0 means no limit.",
        unit=BYTES,
        rule="Leave part of the devices' read bandwidth for the commands of hosts.",
        minimum=0,
    )
    demote_bytes_per_s: int = setting(
        0,
        "Rate limit for demoting from dram; 0 means no limit. Faster STOREs wait, and are "
        "NO_SPACE after ten seconds.",
        unit=BYTES,
        minimum=0,
    )
    compact_bytes_per_s: int = setting(
        128 << 20,
        "Approximate rate limit for the compaction of files that are damaged or mostly deleted.",
        unit=BYTES,
        rule="Reclaiming for new blocks has no limit.",
        minimum=1 << 20,
    )
    write_out_ms: int = setting(
        20_000,
        "Time limit at shutdown for writing blocks from memory to SSD; 0 writes none.",
        unit="milliseconds",
        rule="The agent asks systemd for this time; in a pod, stay below its grace period.",
        minimum=0,
        maximum=3_600_000,
    )
    direct: str = setting(
        "auto",
        "Use of O_DIRECT: if the file system supports it (auto), always (require) or never (off).",
        choices=("auto", "require", "off"),
    )
    compression: str = setting(
        "none",
        "Compression of newly written blocks. Existing blocks stay readable either way.",
        rule="Use zstd if disk space or bandwidth is scarcer than processors.",
        choices=("none", "zstd"),
    )
    compression_level: int = setting(
        1, "zstd level. Higher levels are much slower and gain little.", minimum=1, maximum=19
    )
    element_bytes: int = setting(
        2,
        "Size of one number in a block. Compression groups bytes by their position in a number.",
        rule="Use 2 for bf16 and fp16, 4 for fp32, and 1 for fp8 or other data.",
    )
    drive_writes_per_day: float = setting(
        0.0,
        "Write budget, in multiples of capacity_bytes a day; 0 means no limit. Beyond it, the "
        "cache blocks that are least likely to return are not written.",
        rule="Use the SSDs' rated DWPD. Persistent and held blocks are always written, and count.",
        minimum=0,
        maximum=1_000_000,
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for an unsupported element size, or a capacity without a unit."""
        if self.directories and not self.segment_bytes:
            StoreConfig().require_one_block("capacity_bytes", self.capacity_bytes)
        if self.element_bytes not in (1, 2, 4):
            raise ConfigError(f"element_bytes ({self.element_bytes}) must be 1, 2 or 4")


@dataclass(frozen=True, slots=True)
class DataConfig:
    """The worker threads that serve commands."""

    workers: int = setting(
        0,
        "Number of worker threads of each transport; 0 starts one for every two processors "
        "that affinity and control group allow, and at least one.",
        rule="A busy worker uses a whole core. UDP ports are consecutive: 3 workers at 4791 use "
        "4791 to 4793; port 0 picks free ones. A raw link, a capture or a trace has one worker.",
        minimum=0,
        maximum=MAX_WORKERS,
    )
    spin_us: int = setting(
        DEFAULT_SPIN_US,
        "Microseconds for which an idle worker polls before it sleeps.",
        unit="microseconds",
        rule="Waking adds latency. A polling worker yields to other threads, and sleeps instead if "
        "they keep its core busy; on a dedicated core it may poll for milliseconds.",
        minimum=0,
        maximum=1_000_000,
    )


@dataclass(frozen=True, slots=True)
class MetricsConfig:
    """Metrics for Prometheus at /metrics, and a dashboard for browsers at /, over HTTP."""

    listen: str = setting(
        "",
        "host:port or [ipv6]:port of the metrics; port 0 picks a free port, empty turns them off.",
        rule="Only trusted callers get them; see security.trusted_networks. 0.0.0.0 and [::] "
        "each take IPv4 and IPv6.",
        check=lambda listen: listen and parse_endpoint(listen),
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedNicOptions:
    """The part of an emulated NIC's ``device.options`` that the driver checks itself."""

    link: str = setting(
        "udp",
        "Link below the NIC: udp sends RoCEv2 in datagrams; raw sends Ethernet frames on an "
        "interface and needs CAP_NET_RAW; pcie shares memory within one host and is the fastest.",
        rule="Only raw reaches real NICs. pcie has no packets, so it refuses packet options. "
        "A named link rules out all other transports.",
        choices=("udp", "raw", "pcie"),
    )
    batching: str = setting(
        "auto",
        "How the udp link batches packets: segments uses UDP_SEGMENT and UDP_GRO, messages uses "
        "sendmmsg and recvmmsg, and auto uses segments if Linux supports them.",
        rule="Packets that an interface refuses as segments are sent as messages.",
        choices=("auto", "segments", "messages"),
    )
    channels: int = setting(
        0,
        "Threads that copy in parallel on the pcie link; with 1 the device's own thread copies. "
        "0 uses half of the processors, split among the ports, up to 4; one port uses both of two.",
        minimum=0,
        maximum=MAX_CHANNELS,
    )
    faults: str = setting(
        "", "Faults to inject both ways, such as drop=0.01,dup=0.01,reorder=0.01.", separator=","
    )
    switch: str = setting(
        "",
        "Address of a `kvlane fabric switch` that all frames of the udp link pass; empty for none.",
        rule="The peers must attach to the same switch.",
        check=lambda text: text and parse_endpoint(text),
    )
    seed: int = setting(0, "Seed of faults and first PSNs; 0 picks a random seed.")
