"""The verbs that agent and driver use of a NIC, as structural types.

Every method may be called from any thread; an implementation serialises them. On hardware,
registering and connecting may take seconds, in which the data path goes on.
Errors are ``kvlane.errors.VerbsError``.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol, runtime_checkable

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import VerbsError
from kvlane.transport.verbs.endpoint import QpEndpoint as QpEndpoint
from kvlane.transport.verbs.enums import AccessFlags, QpState
from kvlane.transport.verbs.records import RecordArray

if TYPE_CHECKING:
    from kvlane.transport.verbs.calls import VerbCalls

_WRITES = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC


_OPTION_RANGES: dict[str, tuple[int, int]] = {
    "max_send_wr": (1, 1 << 15),
    "max_recv_wr": (1, 1 << 15),
    "max_rd_atomic": (1, 64),
    "ack_timeout_code": (0, 31),
    "retry_count": (0, 7),
    "rnr_retry_count": (0, 7),
    "min_rnr_timer_code": (0, 31),
}


@dataclass(frozen=True, slots=True)
class QpOptions:
    """Depths and timers of an RC queue pair."""

    max_send_wr: int = 256
    max_recv_wr: int = 128
    max_rd_atomic: int = 16
    """RDMA READs this side may have outstanding, and answer at once."""
    ack_timeout_code: int = 15
    """Local ACK timeout is 4.096 us x 2^code (IBTA 1.7 section 9.9.2.1.1): 15 is 134 ms."""
    retry_count: int = 7
    rnr_retry_count: int = 7
    """7 means for ever (IBTA 1.7 section 9.9.2.1.1)."""
    min_rnr_timer_code: int = 12
    protected: bool = False
    """Whether all packets are encrypted; see ``kvlane.transport.verbs.backends.protection_of``."""
    peer_gid: bytes = b""
    """The peer's address, if it is known. A port with several takes one that reaches it."""
    sends_commands: bool = False
    """Whether each SEND is a command capsule, which the peer answers with one SEND."""
    serves_commands: bool = False
    """Whether this is the agent's end. Over TCP, with a peer that ``sends_commands``, WRITEs and
    SENDs complete when they are sent, and a READ's ``imm`` may be the address of its capsule."""

    def __post_init__(self) -> None:
        for name, (low, high) in _OPTION_RANGES.items():
            if not low <= getattr(self, name) <= high:
                raise VerbsError(f"{name} must be {low} to {high}, not {getattr(self, name)}")


def require_same_protection(local: QpEndpoint, remote: QpEndpoint) -> None:
    """Raise ``VerbsError`` unless both ends are protected, or neither is."""
    if bool(local.psp) != bool(remote.psp):
        which = "this queue pair" if local.psp else "the peer's queue pair"
        raise VerbsError(f"only {which} is protected by PSP; set the same data_path at both ends")


class MemoryRegion(Protocol):
    """Registered memory. The region keeps its buffer alive."""

    @property
    def addr(self) -> int:
        """Address of the first byte."""

    @property
    def length(self) -> int:
        """Length in bytes."""

    @property
    def lkey(self) -> int:
        """Key for local use in work requests."""

    @property
    def rkey(self) -> int:
        """Key to hand to a peer for RDMA READ and WRITE."""

    def close(self) -> None:
        """Deregister: no access by either key after this returns."""


class CompletionQueue(Protocol):
    """A queue of work completions."""

    @property
    def handle(self) -> int:
        """The queue's handle in ``VerbCalls``."""

    def poll(self, out: RecordArray) -> int:
        """Move up to ``len(out)`` completions into ``out`` (dtype ``WC``); return how many."""

    def close(self) -> None:
        """Destroy the queue; its queue pairs are closed first."""


class QueuePair(Protocol):
    """A reliable connected queue pair."""

    @property
    def handle(self) -> int:
        """The queue pair's handle in ``VerbCalls``."""

    @property
    def endpoint(self) -> QpEndpoint:
        """The parameters that the peer needs to connect."""

    @property
    def state(self) -> QpState:
        """The state now; ERR after a fatal completion."""

    def connect(self, remote: QpEndpoint) -> None:
        """Move from INIT through RTR to RTS, with the peer's number, address and PSN."""

    def post_recv(self, requests: RecordArray) -> None:
        """Post ``RECV_WR`` records; ``QueueFullError`` posts none of them."""

    def post_send(self, requests: RecordArray) -> None:
        """Post ``SEND_WR`` records in order; ``QueueFullError`` posts none of them."""

    def rouse_peer(self) -> None:
        """Wake the peer's software NIC ahead of a request. This is a hint and never fails."""

    def close(self) -> None:
        """Destroy: outstanding requests are flushed, no late write can land after this."""


@runtime_checkable
class DiallingQueuePair(Protocol):
    """A queue pair over a stream, which one end opens after both have connected."""

    def dial(self, address: str, timeout_ms: float) -> None:
        """Open the stream to the peer's ``host:port``. This blocks."""

    def is_lost(self, silent_ms: int) -> bool:
        """Whether the stream has ended, or has brought nothing for ``silent_ms`` (0 = any time)."""

    def is_sending(self) -> bool:
        """Whether ``close`` would discard bytes that the peer's machine has not acknowledged."""


class Device(Protocol):
    """An opened NIC port with one protection domain."""

    @property
    def name(self) -> str:
        """The device's kind and address, for messages."""

    @property
    def max_message_bytes(self) -> int:
        """The longest message one work request may move."""

    @property
    def moves_alone(self) -> bool:
        """Whether transfers continue while no thread is in ``progress`` or ``wait``."""

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Allocate page-aligned zeroed memory of the kind that is fastest for this device."""

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> MemoryRegion:
        """Register a contiguous array, exactly its length (error where a limit forbids it)."""

    def create_cq(self, depth: int) -> CompletionQueue:
        """A completion queue of at least ``depth`` entries."""

    def create_qp(self, cq: CompletionQueue, options: QpOptions) -> QueuePair:
        """An RC queue pair in INIT, both directions completing on ``cq``."""

    def progress(self) -> bool:
        """Do a software NIC's pending work; return whether there was any (never on hardware)."""

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until there may be completions or work, ``wake_fd`` is readable, or time is up."""

    @property
    def calls(self) -> VerbCalls:
        """The same verbs for compiled loops, which hold the device meanwhile (``hold``)."""

    def hold(self) -> AbstractContextManager[None]:
        """Reserve the device for this thread. ``calls.wanted`` shows when others wait."""

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""

    def counters(self) -> dict[str, int]:
        """Return the port's counters, under mlx5's names where those exist."""

    def close(self) -> None:
        """Release everything that was created on this device."""


@runtime_checkable
class PartlyCompiledDevice(Protocol):
    """A device whose ``calls`` may run Python even where that is forbidden."""

    @property
    def calls_python(self) -> bool:
        """Whether they do so with the device's present options."""


@runtime_checkable
class SparseDevice(Protocol):
    """A device whose ``alloc`` takes long, because it populates the memory."""

    def alloc(self, nbytes: int, *, is_sparse: bool = False) -> NDArray[np.uint8]:
        """With ``is_sparse``, nobody may touch a page before ``populate`` has succeeded for it."""

    def populate(self, addr: int, nbytes: int) -> bool:
        """Populate a range that begins at a page; return False if memory is short."""


def require_registrable(buffer: NDArray[np.uint8], access: AccessFlags) -> None:
    """Raise ``VerbsError`` if no device could register this memory with this access."""
    if not buffer.flags.c_contiguous:
        raise VerbsError("only contiguous memory can be registered")
    if access & _WRITES and not buffer.flags.writeable:
        raise VerbsError("read-only memory cannot be registered for writing")


def register_payload(
    device: Device, buffer: NDArray[np.uint8], access: AccessFlags
) -> MemoryRegion:
    """Register memory for blocks, in which PCIe may reorder the NIC's writes.

    kvlane reads such memory only after a completion, which follows them all (``ibv_reg_mr(3)``).
    """
    return device.register(buffer, access | AccessFlags.RELAXED_ORDERING)


@runtime_checkable
class BoundedDevice(Protocol):
    """A device whose card limits the size of a completion queue."""

    @property
    def max_completions(self) -> int:
        """The most entries of one completion queue."""
