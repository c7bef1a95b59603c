"""Completion queues, completion channels, and the completions themselves."""

from __future__ import annotations

import errno
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar

from emulator.devices import granting
from emulator.devices.event_queue import EventQueue
from emulator.injection.injector import InjectedError
from emulator.injection.plan import Verb
from emulator.pyverbs import _c_interface
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs._strict import spoil_unset_fields
from emulator.pyverbs._structure import i32, read_only, text_lines, u8, u16, u32, u64, unsigned64
from emulator.pyverbs.base import (
    Dependents,
    DeviceQueue,
    Parent,
    PyverbsObject,
    next_event,
    not_supported,
    verbs_errors,
)
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError
from emulator.roce.state import ARM_NEXT, ARM_SOLICITED
from kvlane.transport.verbs.enums import WcFlags, WcOpcode, WcStatus
from kvlane.transport.verbs.records import WC as WC_RECORD
from kvlane.transport.verbs.records import RecordArray, new_records

if TYPE_CHECKING:
    from emulator.pyverbs.device import Context
    from emulator.pyverbs.pd import PD

_POLL_FAILED = "Failed to poll the CQ"


class CompChannel(Parent):
    """A channel that reports ready completion queues; a program can wait on ``fd``."""

    _kind: ClassVar[str] = "comp_channel"
    c_address = property(_c_interface.c_address)

    def __init__(self, context: Context) -> None:
        self.events: EventQueue[int] | None = None
        self.context = context
        self._dependents = Dependents("cq")
        self.events = EventQueue()
        context.add_ref(self)

    def close(self) -> None:
        """Close the channel's completion queues, then its descriptor."""
        if self.events is not None:
            self._dependents.close()
            self.events.close()
            self.events = None

    def get_cq_event(self, expected_cq: CQ) -> None:
        """Wait for the next event, which must belong to ``expected_cq``. Acknowledge it later."""
        events = self._require_open()
        self.context.removal.refuse("Failed to get a CQ event")
        program, awaited = self.context.port.program, expected_cq.handle
        program.note_sleep(awaited, begins=True)
        try:
            index = next_event(events, "Failed to get a CQ event")
        finally:
            program.note_sleep(awaited, begins=False)
        if index != expected_cq.handle:
            raise PyverbsRDMAError("the event belongs to an unexpected CQ", errno.EINVAL)
        expected_cq.num_events += 1

    @property
    def fd(self) -> int:
        """Readable while events wait."""
        return self._require_open().fd

    def _require_open(self) -> EventQueue[int]:
        if self.events is None:
            raise PyverbsUserError("the completion channel is closed")
        return self.events


class _CompletionQueue(DeviceQueue):
    """The base of ``CQ`` and ``CQEX``."""

    _kind: ClassVar[str] = "cq"
    _noun = "completion queue"
    context: Context | None = None
    channel: CompChannel | None = None
    num_events = 0
    handle: int = read_only("_index", "Number of the queue on its device; -1 when closed.")

    def _open(
        self, context: Context, cqe: int, channel: CompChannel | None, comp_vector: int
    ) -> None:
        failed = f"Failed to create a CQ of {cqe} entries"
        with verbs_errors(failed):
            cqe = granting.depth_of("cqe", cqe, 1, context.port.config.profile)
        if not 0 <= comp_vector < context.num_comp_vectors:
            raise PyverbsRDMAError(f"{failed} on vector {comp_vector}", errno.EINVAL)
        context.admit(Verb.CREATE_CQ, failed)
        self.port, self.removal = context.port, context.removal
        self._dependents = Dependents("qp", "wq")
        with verbs_errors(failed), self.port.nic.engine() as engine:
            self._index = engine.cqs.create(cqe)
        self._depth = cqe
        if channel is not None:
            self.port.channels[self._index] = channel._require_open()
            channel.add_ref(self)
            self.channel = channel
            self.port.program.note_channel(self._index)
        self.port.cq_events[self._index] = context.async_events
        self.context = context
        context.add_ref(self)

    def _destroy(self, index: int) -> None:
        self.port.forget_cq(index)
        self.port.program.forget_cq(index)
        with self.port.nic.engine() as engine:
            engine.cqs.destroy(index)
        self.context = self.channel = None

    def _end_poll(self, polled: RecordArray) -> None:
        self.port.program.after_poll(self.index, len(polled))
        for record in polled if self.port.config.profile.is_strict else ():
            spoil_unset_fields(record)


class CQ(_CompletionQueue):
    """A completion queue that is polled for ``WC`` objects."""

    comp_channel: CompChannel | None = read_only("channel", "The queue's completion channel.")
    cqe: int = read_only("_depth", "Capacity in completions.")
    c_address = property(_c_interface.c_address)

    def __init__(
        self,
        context: Context,
        cqe: int,
        cq_context: object = None,
        channel: CompChannel | None = None,
        comp_vector: int = 0,
    ) -> None:
        self.cq_context = cq_context
        self._open(context, int(cqe), channel, comp_vector)

    def resize(self, cqe: int) -> None:
        """Make room for at least ``cqe`` completions; EINVAL when more are waiting."""
        failed = f"Failed to resize the CQ to {cqe} entries"
        index = self.index
        self.removal.refuse(failed)
        with verbs_errors(failed), self.port.settled_engine() as engine:
            least = max(1, engine.cqs.fill(index))
            depth = granting.depth_of("cqe", int(cqe), least, self.port.config.profile)
            engine.cqs.resize(index, depth)
        self._depth = depth

    def poll(self, num_entries: int = 1) -> tuple[int, list[WC]]:
        """Return a count and a list of up to ``num_entries`` completions, oldest first."""
        if num_entries < 1:
            return 0, []
        nic, index = self.port.nic, self.index
        out = new_records(WC_RECORD, num_entries)
        with verbs_errors(_POLL_FAILED):
            self.port.faults.admit(Verb.POLL_CQ)
            self.port.program.before_poll(index)
            # Drive the NIC if the queue is empty: this thread may be starving the NIC's thread.
            count = nic.poll_cq(index, out)
            if count == 0 and nic.progress():
                count = nic.poll_cq(index, out)
        self._end_poll(out[:count])
        return count, [_wc_of(out[i]) for i in range(count)]

    def req_notify(self, solicited_only: bool = False) -> None:
        """Request one event for the next completion, or for the next solicited or failed one."""
        index = self.index
        with self.port.nic.engine() as engine:
            engine.cqs.arm(index, ARM_SOLICITED if solicited_only else ARM_NEXT)

    def ack_events(self, num_events: int) -> None:
        """Acknowledge events fetched from the channel."""
        self.num_events -= num_events

    def __str__(self) -> str:
        return "CQ\n" + text_lines(("Handle", self.handle), ("CQEs", self.cqe))


class CqInitAttrEx(PyverbsObject):
    """Attributes for creating an extended completion queue."""

    cqe: int = u32()
    comp_vector: int = i32()
    wc_flags: int = u64()
    comp_mask: int = u32()
    flags: int = u32()

    def __init__(
        self,
        cqe: int = 100,
        channel: CompChannel | None = None,
        comp_vector: int = 0,
        wc_flags: int = 0,
        comp_mask: int = 0,
        flags: int = 0,
        parent_domain: PD | None = None,
    ) -> None:
        self.cqe = cqe
        self.comp_channel = channel
        self.comp_vector = comp_vector
        self.wc_flags = wc_flags
        self.comp_mask = comp_mask
        self.flags = flags
        self.parent_domain = parent_domain
        self.cq_context: object = None

    def __str__(self) -> str:
        return text_lines(
            ("Number of CQEs", self.cqe),
            ("WC flags", create_wc_flags_to_str(self.wc_flags)),
            ("comp mask", self.comp_mask),
            ("flags", self.flags),
        )


_WC_FIELDS = e.ibv_create_cq_wc_flags
_TIMES = (
    _WC_FIELDS.IBV_WC_EX_WITH_COMPLETION_TIMESTAMP
    | _WC_FIELDS.IBV_WC_EX_WITH_COMPLETION_TIMESTAMP_WALLCLOCK
)
_SUPPORTED_FIELDS = e.IBV_WC_STANDARD_FLAGS | _TIMES
_SUPPORTED_CREATE_FLAGS = e.ibv_create_cq_attr_flags.IBV_CREATE_CQ_ATTR_SINGLE_THREADED


def _reader(name: str | None, flag: int = 0) -> Callable[[CQEX], int]:
    """Return a method that checks ``flag`` and reads the field ``name``, or 0 for None."""

    def read(self: CQEX) -> int:
        record = self._current(flag)
        return int(record[name]) if name else 0

    return read


class CQEX(_CompletionQueue):
    """A completion queue whose completions are read field by field, in batches.

    The current completion is readable between a successful ``start_poll`` and ``end_poll``;
    ``poll_next`` advances. Reading a field that ``wc_flags`` did not request raises an error.
    """

    def __init__(self, context: Context, init_attr: CqInitAttrEx | None = None) -> None:
        attr = CqInitAttrEx() if init_attr is None else init_attr
        masks = e.ibv_cq_init_attr_mask
        if attr.wc_flags & ~_SUPPORTED_FIELDS:
            not_supported("completion fields that an emulated NIC does not fill")
        if (
            attr.comp_mask & masks.IBV_CQ_INIT_ATTR_MASK_FLAGS
            and attr.flags & ~_SUPPORTED_CREATE_FLAGS
        ):
            not_supported(f"creation flags 0x{attr.flags:x}")
        self._open(context, attr.cqe, attr.comp_channel, attr.comp_vector)
        if attr.parent_domain is not None:
            attr.parent_domain.add_ref(self)
        self._fields = attr.wc_flags
        self._record = new_records(WC_RECORD, 1)
        self._time_ns = 0
        self._polling = False
        self.wr_id = 0
        self.status = 0

    def start_poll(self, attr: PollCqAttr | None) -> int:
        """Advance to the oldest completion; return 0, or ENOENT if the queue is empty."""
        if attr is not None and attr.comp_mask:
            return errno.EINVAL
        try:
            self.port.faults.admit(Verb.POLL_CQ)
        except InjectedError as error:
            return error.errno or errno.EIO
        result = self.poll_next()
        self._polling = result == 0
        return result

    def poll_next(self) -> int:
        """Advance to the next completion; return 0, or ENOENT if the queue is empty."""
        self.port.program.before_poll(self.index)
        count = self._poll_one() or (self.port.nic.progress() and self._poll_one())
        self._end_poll(self._record[:count])
        if not count:
            return errno.ENOENT
        record = self._record[0]
        self.wr_id = unsigned64(int(record.wr_id))
        self.status = int(record.status)
        return 0

    def _poll_one(self) -> int:
        nic, index = self.port.nic, self.index
        with verbs_errors(_POLL_FAILED):
            if not self._fields & _TIMES:
                return nic.poll_cq(index, self._record)
            with nic.engine() as engine:
                self._time_ns = engine.cqs.oldest_time(index)
                return engine.cqs.poll(index, self._record)

    def end_poll(self) -> None:
        """End the batch."""
        self._polling = False

    def _current(self, field: int = 0) -> Any:
        """Return the current completion's record; raise if ``field`` was not requested."""
        if not self._polling:
            raise PyverbsUserError("there is no completion to read: start_poll must return 0")
        if field & ~self._fields:
            name = _WC_FIELDS(field).name
            raise PyverbsUserError(f"the queue was created without {name} in wc_flags")
        return self._record[0]

    read_opcode = _reader("opcode")
    read_wc_flags = _reader("wc_flags")
    read_byte_len = _reader("byte_len", _WC_FIELDS.IBV_WC_EX_WITH_BYTE_LEN)
    read_qp_num = _reader("qp_num", _WC_FIELDS.IBV_WC_EX_WITH_QP_NUM)
    read_src_qp = _reader("src_qp", _WC_FIELDS.IBV_WC_EX_WITH_SRC_QP)
    # The emulated NIC has no vendor errors, LIDs, service levels, VLAN tags or flow steering.
    read_vendor_err = _reader(None)
    read_slid = _reader(None, _WC_FIELDS.IBV_WC_EX_WITH_SLID)
    read_sl = _reader(None, _WC_FIELDS.IBV_WC_EX_WITH_SL)
    read_dlid_path_bits = _reader(None, _WC_FIELDS.IBV_WC_EX_WITH_DLID_PATH_BITS)
    read_cvlan = _reader(None, _WC_FIELDS.IBV_WC_EX_WITH_CVLAN)
    read_flow_tag = _reader(None, _WC_FIELDS.IBV_WC_EX_WITH_FLOW_TAG)

    def read_imm_data(self) -> int:
        """Immediate data in network order, or the key that was invalidated."""
        return _imm_data(self._current(_WC_FIELDS.IBV_WC_EX_WITH_IMM))

    def read_timestamp(self) -> int:
        """Return the completion time in nanoseconds of the device's clock."""
        self._current(_WC_FIELDS.IBV_WC_EX_WITH_COMPLETION_TIMESTAMP)
        return self._time_ns

    def read_completion_wallclock_ns(self) -> int:
        """Return the completion time in nanoseconds of the wall clock."""
        self._current(_WC_FIELDS.IBV_WC_EX_WITH_COMPLETION_TIMESTAMP_WALLCLOCK)
        return self._time_ns + time.time_ns() - time.monotonic_ns()

    def read_tm_info(self) -> WcTmInfo:
        """An emulated NIC has no tag matching."""
        self._current(_WC_FIELDS.IBV_WC_EX_WITH_TM_INFO)
        return WcTmInfo()

    def __str__(self) -> str:
        return "Extended CQ:\n" + text_lines(("Handle", self.handle), ("CQEs", self._depth))


@dataclass(eq=False, repr=False)
class WC(PyverbsObject):
    """One work completion."""

    wr_id: int = u64(0)
    status: int = u32(0)
    opcode: int = u32(0)
    vendor_err: int = u32(0)
    byte_len: int = u32(0)
    qp_num: int = u32(0)
    src_qp: int = u32(0)
    imm_data: int = u32(0)
    wc_flags: int = u32(0)
    pkey_index: int = u16(0)
    slid: int = u16(0)
    sl: int = u8(0)
    dlid_path_bits: int = u8(0)

    def __str__(self) -> str:
        return text_lines(
            ("WR ID", self.wr_id),
            ("status", cqe_status_to_str(self.status)),
            ("opcode", cqe_opcode_to_str(self.opcode)),
            ("vendor error", self.vendor_err),
            ("byte length", self.byte_len),
            ("QP num", self.qp_num),
            ("source QP", self.src_qp),
            ("WC flags", cqe_flags_to_str(self.wc_flags)),
            ("pkey index", self.pkey_index),
            ("slid", self.slid),
            ("sl", self.sl),
            ("imm_data", self.imm_data),
            ("dlid path bits", self.dlid_path_bits),
        )


class PollCqAttr(PyverbsObject):
    """The input of ``start_poll``; it has no options yet."""

    comp_mask: int = u32()


class WcTmInfo(PyverbsObject):
    """Tag matching information of a message."""

    tag: int = u64()
    priv: int = u32()


def _imm_data(record: Any) -> int:
    """Return the immediate data in network order, or the invalidated key."""
    if record.wc_flags & WcFlags.WITH_INV:
        return int(record.imm)
    return socket.htonl(int(record.imm))


def _wc_of(record: Any) -> WC:
    return WC(
        wr_id=unsigned64(int(record.wr_id)),
        status=int(record.status),
        opcode=int(record.opcode),
        byte_len=int(record.byte_len),
        qp_num=int(record.qp_num),
        src_qp=int(record.src_qp),
        imm_data=_imm_data(record),
        wc_flags=int(record.wc_flags),
    )


def cqe_status_to_str(status: int) -> str:
    """A completion's status in words."""
    try:
        return WcStatus(status).name.replace("_", " ").lower()
    except ValueError:
        return f"unknown status {status}"


def cqe_opcode_to_str(opcode: int) -> str:
    """A completion's opcode in words."""
    try:
        return WcOpcode(opcode).name.replace("_", " ").lower()
    except ValueError:
        return f"unknown opcode {opcode}"


def cqe_flags_to_str(flags: int) -> str:
    """Names of a completion's flags, each followed by a space."""
    return "".join(f"{flag.name} " for flag in WcFlags if flags & flag)


def create_wc_flags_to_str(flags: int) -> str:
    """Names of optional completion fields, each followed by a space."""
    return "".join(f"{flag.name} " for flag in _WC_FIELDS if flags & flag)
