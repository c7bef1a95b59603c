"""The server's side of an ``ibv_context``: it creates the objects that a program asks for."""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import astuple
from typing import Any

from emulator.devices import granting
from emulator.devices.early_destroy import LargeSend, report_early_destroy
from emulator.devices.event_queue import EventQueue
from emulator.devices.send_slots import send_slot
from emulator.engines.keys import WRAPPED
from emulator.findings.ledger import Findings
from emulator.findings.queues import full_queue, stuck_send_queue
from emulator.findings.races import poisoned_buffer
from emulator.findings.reasons import Act, Reason
from emulator.ibverbs import layout, qp_words, removal
from emulator.ibverbs.completion_queues import ProgramCqs
from emulator.ibverbs.handles import busy, require, require_to_destroy
from emulator.ibverbs.mkeys import ProgramMkeys
from emulator.ibverbs.pinned_memory import PinnedMemory, pinned_bytes
from emulator.ibverbs.port import ProgramPort, shared_memory
from emulator.ibverbs.program_waits import ProgramWaits
from emulator.ibverbs.requests import ORIGIN, Reply
from emulator.injection.injector import NO_QP
from emulator.injection.plan import VERBS, Verb
from emulator.roce.attributes import AddressHandle, QpCaps, QpMask
from emulator.roce.completion_queues import first_free
from emulator.roce.engine import AsyncEvent, RoceEngine
from emulator.roce.state import OWNER_SHIFT
from emulator.sanitizer.state import Order
from emulator.wire.gid import gid_halves
from kvlane.errors import VerbsError
from kvlane.transport.verbs.enums import EventType, MwType, QpState, QpType


def can_reach(pid: int, address: int) -> bool:
    """Whether Linux lets this process read and write a spare word of another."""
    libc, word, one = ctypes.CDLL(None), ctypes.c_int64(), ctypes.c_long(1)
    local, remote = ((ctypes.c_int64 * 2)(at, 8) for at in (ctypes.addressof(word), address))
    copies = libc.process_vm_readv, libc.process_vm_writev
    return all(copy(pid, local, one, remote, one, ctypes.c_long(0)) == 8 for copy in copies)


class ProgramContext:
    """A ``RequestHandler`` for one open device of one process."""

    def __init__(
        self,
        port: ProgramPort,
        pid: int,
        findings: Findings | None = None,
        pinned: PinnedMemory | None = None,
    ) -> None:
        self._port, self._bridge, self._pid = port, port.bridge, pid
        self._findings = findings or Findings()
        self._profile = port.config.profile
        self._pinned = pinned or PinnedMemory(self._findings, port.config.memlock_bytes)
        self._pinned_bytes: dict[int, int] = {}
        """Key -> the bytes that the region counts for ``--memlock``."""
        self._index = 0
        self._page: Any = None
        self._is_removed = False
        self._bounce: socket.socket | None = None
        self._memory_fd = -1
        self._has_ended_in_order = False
        self._events: EventQueue[AsyncEvent] = EventQueue()
        self._pds: set[int] = set()
        self._default_pd = 0
        self._regions: set[int] = set()
        self._windows: set[int] = set()
        self._cqs = ProgramCqs(port, self._events)
        self._srqs: set[int] = set()
        self._qps: set[int] = set()
        self._paths: dict[int, AddressHandle] = {}
        """Queue pair -> its last path, with the GIDs that the program gave."""
        self.mkeys = port.engines and ProgramMkeys(
            port, port.engines, self._settled_engine, pds=self._pds, qps=self._qps
        )
        """The handler of mlx5dv's requests, if the device has engines."""

    def open(self, *, bounces: bool) -> Reply:
        """Share the pages, and describe the port. With ``bounces`` the program copies payload."""
        port, bridge, more_fds = self._port, self._bridge, []
        with port.engine():
            index = 1 + first_free(bridge.contexts.page[1:], "contexts")
            page_fd, self._page = shared_memory(layout.CONTEXT_PAGE.itemsize)
            if bounces:
                self._bounce, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
                self._bounce.setblocking(True)
                theirs.setblocking(True)
                more_fds.append(theirs.detach())
            else:
                with suppress(OSError):  # most memory needs no such file
                    self._memory_fd = os.open(f"/proc/{self._pid}/mem", os.O_RDWR)
            self._index, record = index, bridge.contexts[index]
            record.page, record.pid = self._page.ctypes.data, self._pid
            record.memory_fd = self._memory_fd
            record.bounce_fd = self._bounce.fileno() if self._bounce else -1
            bridge.record.context_high = max(bridge.record.context_high, index + 1)
            port.on_fault[index] = self._give_up
            queues = bridge.cqs, self._qps, self._cqs.indices
            port.waits[index] = ProgramWaits(port.device.watch, self._page, *queues)
        lent = map(os.dup, (bridge.page_fd, bridge.doorbell_fd, self._events.fd))
        port.faults.add_context(self._events, self._remove if self._profile.is_strict else None)
        gids = port.gid_table
        words = [int(port.mtu), gids.length, gids.rows_in_reach, self._profile.is_strict, port.lid]
        words += [self.mkeys is not None, port.config.key_import == WRAPPED]
        attributes = granting.device_attributes(port.limits, self._profile)
        words += (attributes | {"max_pkeys": len(port.pkeys)}).values()
        return Reply(words, [page_fd, *lent, *more_fds])

    def admit(self, request: str, words: Sequence[int]) -> None:
        """Show a request to the plan of faults, which may fail it."""
        if (verb := VERBS.get(request)) is not None:
            names_qp = verb in (Verb.MODIFY_QP, Verb.DESTROY_QP) and words[0] in self._qps
            self._port.faults.admit(verb, self._events, words[0] if names_qp else NO_QP)
        if self._is_removed:
            removal.refuse_after_removal(request)

    def _remove(self, engine: RoceEngine) -> None:
        """Take the card from the program, as Linux does at a reset: nothing completes any more."""
        if self._index not in self._port.on_fault:  # it is closed, or has failed before
            return
        self._page.view(layout.CONTEXT_PAGE)["failed"] = removal.CONTEXT_REMOVED
        self._is_removed = True
        if self._port.sanitizer is not None:
            self._port.sanitizer.obey(Order.LAND_RANGE, self._index << OWNER_SHIFT)
        self._cqs.silence(engine)
        removal.silence_queue_pairs(self._port, engine, list(self._qps))
        for key in list(self._pinned_bytes):
            self._pinned.add(self._pid, -self._pinned_bytes.pop(key, 0))

    def on_is_dead(self) -> Reply:
        """Return whether a fault has ended this context."""
        return Reply([self._port.faults.is_dead(self._events)])

    def on_reach_call(self, verb: int, number: int, qp: int, ahead: int) -> None:
        """Carry out the faults of a call that the library has counted."""
        if qp != NO_QP:
            require(qp, self._qps, "queue pair")
        self._port.faults.reach(Verb(verb), number, qp, ahead)

    def on_explain_full_queue(self, number: int, depth: int, count: int, is_stuck: int) -> None:
        """Explain ``count`` requests that a work queue has no room for."""
        if is_stuck:
            reason = stuck_send_queue(depth, count)._replace(acts=(Act("posted", ORIGIN.get()),))
            self._findings.add(reason, self._port.device.name)
        else:
            line = full_queue(is_send=number < layout.RECV_QUEUES, depth=depth, count=count)
            self._findings.add_refusal(line, is_probe=True)

    def on_explain_poison(self, *words: int) -> None:
        """Add the finding for a buffer that AddressSanitizer forbids."""
        self._findings.add(poisoned_buffer(*words), self._port.device.name)

    def _end_watch(self, engine: RoceEngine) -> None:
        """Explain the waits of a program that has ended without ``exit`` or a close."""
        if (waits := self._port.waits.pop(self._index, None)) and not self._has_ended_in_order:
            waits.explain_end(engine)

    def _give_up(self, engine: RoceEngine) -> None:
        """End the context's work after a failed copy, as a device does after a DMA error."""
        record = self._bridge.contexts[self._index]
        if record.error == errno.ESRCH:
            self._end_watch(engine)
        self._page.view(layout.CONTEXT_PAGE)["failed"] = removal.CONTEXT_FAILED
        for index in self._qps:
            engine.qps.fail(index)
        self._events.put(AsyncEvent(EventType.DEVICE_FATAL, 0))
        if record.error != errno.ESRCH:
            cause = (
                f"the memory at {int(record.error_address):#x} cannot be reached "
                f"({os.strerror(record.error)}), so its context fails"
            )
            remedy = "keep registered memory mapped, and shared memory writable"
            if record.error != errno.EFAULT:
                remedy = "use --bounce"
            place = f"{self._port.device.name}, process {self._pid}"
            self._findings.add(Reason("lost_memory", cause, remedy), place)

    def interrupt(self) -> None:
        """End a wait for a copy by a program that is stopped."""
        if self._bounce is not None:
            with suppress(OSError):
                self._bounce.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Destroy what the program has left, as Linux does when a process ends."""
        with self._port.engine() as engine:
            self._end_watch(engine)
        ORIGIN.set(0)  # that of the last request has no part in what follows
        self.on_finish_sends()
        self.interrupt()
        left = {
            "qp": self._qps,
            "srq": self._srqs,
            "cq": self._cqs.indices,
            "comp_channel": self._cqs.channels,
            "mw": self._windows,
            "mr": self._regions,
            "pd": self._pds - {self._default_pd},
        }
        if not self._is_removed:  # else the program could not destroy them
            self._findings.add_leaks({f"ibv_{kind}": len(owned) for kind, owned in left.items()})
            self._findings.add_leaks(self.mkeys.left() if self.mkeys else {})
        with self._settled_engine():
            for owned, destroy in (
                (self._qps, self._destroy_qp),
                (self._srqs, self.on_destroy_srq),
                (self._cqs.indices, self.on_destroy_cq),
                (self._cqs.channels, self.on_destroy_comp_channel),
                (self._windows, self.on_dealloc_mw),
                (self._regions, self.on_dereg_mr),
            ):
                for handle in list(owned):
                    destroy(handle)
            if self.mkeys:
                self.mkeys.close()
            self._bridge.contexts[self._index] = 0
            self._port.on_fault.pop(self._index, None)
        self._page = None
        self._port.faults.remove_context(self._events)
        self._events.close()
        if self._bounce is not None:
            self._bounce.close()
        if self._memory_fd >= 0:
            os.close(self._memory_fd)

    def on_finish_sends(self) -> None:
        """Wait for the posted sends, before the program's memory goes."""
        self._has_ended_in_order = True
        self._port.finish_sends(self._qps)

    def on_query_gid(self, index: int) -> Reply:
        """Return a GID's halves, whether it is for RoCE v2, and its interface; or nothing."""
        if (row := self._port.gid_table.rows.get(index)) is None:
            return Reply()
        return Reply([*gid_halves(row.gid), row.is_roce_v2, row.interface_index()])

    def on_get_async_event(self) -> Reply:
        """Return the oldest event and its subject, without waiting."""
        if (event := self._events.take()) is None:
            raise BlockingIOError
        return Reply([event.event, event.subject])

    def on_create_ah(self, *words: int) -> Reply:
        """Check a path; return both GIDs, the peer's UDP port and the flow label of its packets."""
        path = self._port.on_the_wire(qp_words.path_of(self._port, words))
        ends = *gid_halves(self._port.gids[path.sgid_index]), *gid_halves(path.dgid)
        return Reply([*ends, path.udp_port, path.flow_label])

    # Memory

    def on_alloc_pd(self, is_default: int = 0) -> Reply:
        """Return a new protection domain. The default one belongs to librdmacm."""
        with self._port.nic.lock:
            self._pds.add(pd := self._port.new_pd())
        if is_default:
            self._default_pd = pd
        return Reply([pd])

    def on_dealloc_pd(self, pd: int) -> None:
        """Free a protection domain that nothing uses."""
        require_to_destroy(pd, self._pds, "protection domain")
        with self._port.engine() as engine:
            regions, qps, srqs = engine.regions.used, engine.qps.table, engine.srqs.table
            if pd in regions.pd[regions.key != 0] or pd in qps.pd[list(self._qps)] or pd in srqs.pd:
                raise busy("protection domain")
        if self.mkeys and self.mkeys.has_key_in(pd):
            raise busy("protection domain")
        self._pds.discard(pd)

    def on_reg_mr(
        self, pd: int, address: int, length: int, iova: int, access: int, is_pinned: int = 1
    ) -> Reply:
        """Register the program's memory; return the key."""
        require(pd, self._pds, "protection domain")
        foreign = self._foreign(address, length)
        nbytes = pinned_bytes(address, length) if is_pinned else 0
        with self._pinning(nbytes), self._port.engine() as engine:
            self._regions.add(
                key := engine.regions.register(foreign, length, access, pd, None, iova)
            )
        if is_pinned:
            self._pinned_bytes[key] = nbytes
        return Reply([key])

    @contextmanager
    def _pinning(self, nbytes: int) -> Iterator[None]:
        """Count more bytes for ``--memlock``, unless the block fails."""
        self._pinned.add(self._pid, nbytes)
        try:
            yield
        except BaseException:
            self._pinned.add(self._pid, -nbytes)
            raise

    def on_note_unmapped(self, key: int, start: int, end: int) -> None:
        """Deny the part of a region between two offsets, which the program has unmapped."""
        if key in self._regions:  # another thread may have deregistered it
            with self._port.engine() as engine:
                engine.regions.mark_unmapped(key, start, end)
                if self._port.sanitizer is not None:
                    first = int(engine.regions.find(key).host_addr) + start
                    self._port.sanitizer.obey(Order.DROP_RANGE, first, end - start)

    def on_note_freed(self, key: int) -> None:
        """Have the sanitizer report the next use of a region, whose block the program has freed."""
        if key in self._regions:
            with self._settled_engine() as engine:
                engine.regions.mark_freed(key)

    def _settled_engine(self) -> AbstractContextManager[RoceEngine]:
        return self._port.settled_engine(self._index << OWNER_SHIFT)

    def _foreign(self, address: int, length: int) -> int:
        """Return the transport engine's address for a range of the program."""
        if not 0 <= address <= address + length < 1 << OWNER_SHIFT:
            raise VerbsError("the range is outside the address space; register mapped memory")
        return self._index << OWNER_SHIFT | address

    def _require_no_window(self, engine: RoceEngine, key: int) -> None:
        table = engine.regions.used
        if self._windows and key in table.region[table.key != 0]:
            raise busy("region")

    def on_rereg_mr(self, key: int, pd: int, *words: int) -> None:
        """Change a region to which no window is bound. The words are those of ``on_reg_mr``."""
        address, length, iova, access = words
        require(key, self._regions, "region")
        require(pd, self._pds, "protection domain")
        memory = self._foreign(address, length), length, None
        old_bytes = self._pinned_bytes.get(key)
        more_bytes = 0 if old_bytes is None else pinned_bytes(address, length) - old_bytes
        with self._pinning(more_bytes), self._settled_engine() as engine:
            self._require_no_window(engine, key)
            engine.regions.change(key, access=access, pd=pd, memory=memory, iova=iova)
        if old_bytes is not None:
            self._pinned_bytes[key] = old_bytes + more_bytes

    def on_dereg_mr(self, key: int) -> None:
        """Deregister a region to which no window is bound."""
        require_to_destroy(key, self._regions, "region")
        with self._settled_engine() as engine:
            self._require_no_window(engine, key)
            engine.regions.deregister(key)
        self._regions.remove(key)
        self._pinned.add(self._pid, -self._pinned_bytes.pop(key, 0))

    def on_alloc_mw(self, pd: int, kind: int) -> Reply:
        """Return the first key of a new window."""
        require(pd, self._pds, "protection domain")
        with self._port.engine() as engine:
            self._windows.add(key := engine.regions.alloc_window(pd, MwType(kind)))
        return Reply([key])

    def on_dealloc_mw(self, key: int) -> None:
        """Free a window."""
        require_to_destroy(key, self._windows, "window")
        with self._port.engine() as engine:
            engine.regions.dealloc_window(key)
        self._windows.remove(key)

    # Completion queues

    def on_create_comp_channel(self) -> Reply:
        """Return a channel's handle, and the pipe on which its events arrive."""
        return self._cqs.create_channel()

    def on_destroy_comp_channel(self, channel: int) -> None:
        """Close a channel that no queue uses."""
        self._cqs.destroy_channel(channel)

    def on_create_cq(self, depth: int, channel: int) -> Reply:
        """Return a new queue's index, number and depth, and its memory. -1 means no channel."""
        return self._cqs.create(depth, channel)

    def on_resize_cq(self, index: int, depth: int) -> Reply:
        """Return the depth and the memory of the resized queue."""
        with self._settled_engine():
            return self._cqs.resize(index, depth)

    def on_destroy_cq(self, index: int) -> None:
        """Free a queue that no queue pair uses."""
        self._cqs.destroy(index, self._qps)

    # Work queues

    def on_create_srq(self, pd: int, depth: int, max_sge: int) -> Reply:
        """Return the index and the sizes of a new shared receive queue."""
        require(pd, self._pds, "protection domain")
        depth = granting.depth_of("max_wr", depth, 1, self._profile)
        max_sge = granting.elements_of("max_sge", max_sge, self._profile)
        with self._port.engine() as engine:
            self._srqs.add(index := engine.srqs.create(pd, depth))
            self._bridge.queues[layout.SHARED_QUEUES + index] = self._index, 0
            self._bridge.record.srq_high = max(self._bridge.record.srq_high, index + 1)
            self._port.srq_events[index] = self._events
        return Reply([index, depth, max_sge])

    def on_modify_srq(self, index: int, depth: int, limit: int) -> Reply:
        """Set the values that are not -1; return the limit, and the new depth or -1."""
        require(index, self._srqs, "shared receive queue")
        with self._port.engine() as engine:
            if depth >= 0:
                depth = granting.depth_of("max_wr", depth, max(1, limit), self._profile)
                engine.srqs.resize(index, depth)
            if limit >= 0:
                engine.srqs.set_limit(index, limit)
            return Reply([engine.srqs.limit(index), depth])

    def on_destroy_srq(self, index: int) -> None:
        """Free a shared receive queue that no queue pair uses."""
        require_to_destroy(index, self._srqs, "shared receive queue")
        with self._port.engine() as engine:
            if index in engine.qps.table.srq[list(self._qps)]:
                raise busy("shared receive queue")
            self._bridge.queues[layout.SHARED_QUEUES + index] = 0
            engine.srqs.destroy(index)
            self._port.forget(self._port.srq_events, index)
        self._srqs.remove(index)

    def on_create_qp(
        self, kind: int, pd: int, send_cq: int, recv_cq: int, srq: int, signals: int, *sizes: int
    ) -> Reply:
        """Return a new queue pair's index, number, sizes and the inline bytes of a card's slot.

        ``srq`` is -1 without one. The ``send_ops_flags`` follow the sizes.
        """
        wanted, operations = QpCaps(*sizes[:-1]), sizes[-1]
        caps = granting.caps_of(wanted, has_srq=srq >= 0, profile=self._profile)
        slot = send_slot(QpType(kind), operations, wanted)
        caps = granting.within_slots(caps, slot, self._profile)
        require(pd, self._pds, "protection domain")
        require(srq, {-1, *self._srqs}, "shared receive queue")
        for cq in send_cq, recv_cq:
            require(cq, self._cqs.indices, "completion queue")
        parts = {"pd": pd, "send_cq": send_cq, "recv_cq": recv_cq, "srq": srq}
        with self._port.engine() as engine:
            index = engine.qps.create(QpType(kind), caps=caps, sq_sig_all=bool(signals), **parts)
            self._qps.add(index)
            self._bridge.queues[[index, layout.RECV_QUEUES + index]] = self._index, 0
            self._port.qp_events[engine.qps.number(index)] = self._events
            return Reply([index, engine.qps.number(index), *astuple(caps), slot.inline_bytes])

    def on_modify_qp(self, index: int, mask: int, *words: int) -> None:
        """Change a queue pair's attributes."""
        require(index, self._qps, "queue pair")
        if unknown := mask & ~sum(QpMask):
            raise VerbsError(f"the mask's bits {unknown:#x} are not emulated; leave them out")
        new = qp_words.attributes_of(self._port, QpMask(mask), words)
        self._port.fit(new, QpMask(mask))
        given = new.ah
        if mask & QpMask.AV:
            new.ah = self._port.on_the_wire(given)
        if mask & QpMask.STATE and new.qp_state in (QpState.ERR, QpState.RESET):
            self._port.finish_sends([index])
        with self._settled_engine() as engine:
            if self._index not in self._port.on_fault and new.qp_state == QpState.RTR:
                raise OSError(errno.EIO, "the context has failed; open the device again")
            engine.qps.modify(index, new, QpMask(mask))
        if mask & QpMask.AV:
            self._paths[index] = given

    def on_query_qp(self, index: int) -> Reply:
        """Return whether a queue pair is draining, and its attributes."""
        require(index, self._qps, "queue pair")
        with self._port.engine() as engine:
            attributes, _ = engine.qps.query(index)
            if attributes.ah != AddressHandle():
                attributes.ah = self._paths[index]
            return Reply([engine.qps.is_draining(index), *qp_words.words_of(attributes)])

    def on_destroy_qp(self, index: int, *large_send: int) -> None:
        """Free a queue pair, with its completions and events."""
        require_to_destroy(index, self._qps, "queue pair")
        report_early_destroy(self._port, index, LargeSend(*large_send), ORIGIN.get())
        self._port.finish_sends([index])
        self._destroy_qp(index)

    def _destroy_qp(self, index: int) -> None:
        with self._settled_engine() as engine:
            self._port.forget(self._port.qp_events, engine.qps.number(index))
            self._bridge.queues[[index, layout.RECV_QUEUES + index]] = 0
            engine.qps.destroy(index)
            self._qps.remove(index)
