"""A completion queue with a channel of its own."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from kvlane.errors import VerbsError
from kvlane.hardware import pointers
from kvlane.hardware.binding import open_channel
from kvlane.hardware.compiled_verbs import CompiledVerbs
from kvlane.hardware.core import DeviceCore
from kvlane.hardware.failures import CREATING, DESTROYING, failing
from kvlane.verbs.records import RecordArray


class HardwareCq:
    """A completion queue. The caller of its constructor holds both locks of the device."""

    def __init__(self, core: DeviceCore, verbs: CompiledVerbs, context: Any, depth: int) -> None:
        self._core, self._verbs = core, verbs
        self._qp_nums: set[int] = set()
        doing = f"creating a queue of {depth} entries"
        with failing(core.binding, doing, CREATING), ExitStack() as undo:
            self._channel, self.fd = open_channel(core.binding, context)
            undo.callback(self._channel.close)
            self.cq = core.binding.cq.CQ(context, depth, None, self._channel)
            undo.callback(self.cq.close)
            owner, _ = pointers.context_of(context)
            channel, _ = pointers.channel_of(self._channel, owner)
            self.pointer = pointers.cq_of(self.cq, owner, channel)
            self._record = verbs.add_cq(self.pointer, channel, self.fd)
            undo.pop_all()
        self.is_open = True
        self.handle = self._record.handle

    @property
    def queue_pairs(self) -> int:
        """The number of open queue pairs that complete here."""
        return len(self._qp_nums)

    def attach(self, qp_num: int, work: object = None) -> None:  # noqa: ARG002
        """Register a queue pair. ``work`` is unused, because the kernels retire requests."""
        self._qp_nums.add(qp_num)

    def detach(self, qp_num: int) -> None:
        """Unregister a destroyed queue pair, whose completions ``poll`` discards."""
        self._qp_nums.discard(qp_num)

    def arm(self) -> bool:
        """Make the next completion signal ``fd``; return True if completions already wait."""
        return self._verbs.arm(self._record)

    def take_event(self) -> bool:
        """Take the event that made ``fd`` readable, unless another thread has."""
        return self._verbs.take_event(self._record)

    def poll(self, out: RecordArray) -> int:
        """Move completions into ``out``."""
        return self._verbs.poll(self._record, out)

    def close(self) -> None:
        """Destroy the queue and its channel."""
        with self._verbs.lock, self._core.lock:
            if not self._core.has(self):
                return
            if self.queue_pairs:
                # pyverbs would destroy them too, and leave objects behind that crash when used.
                raise VerbsError(
                    f"{self.queue_pairs} queue pairs still use this queue; close them first"
                )
            self._verbs.remove(self._record)
            self.is_open = False
            with failing(self._core.binding, "destroying a completion queue", DESTROYING):
                self.cq.close()
                self._channel.close()
            self._core.forget(self)
