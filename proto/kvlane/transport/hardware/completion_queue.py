"""A completion queue with a channel of its own."""

from __future__ import annotations

from contextlib import ExitStack
from typing import Any

from kvlane.errors import VerbsError
from kvlane.transport.hardware import pointers
from kvlane.transport.hardware.binding import open_channel
from kvlane.transport.hardware.compiled_verbs import CompiledVerbs
from kvlane.transport.hardware.core import DeviceCore
from kvlane.transport.hardware.destroying import close_held_channel, destroy
from kvlane.transport.hardware.failures import CREATING, failing
from kvlane.transport.verbs.records import RecordArray

_NO_CHANNEL = -1
"""Not 0, by which the kernels recognise a queue pair."""


class HardwareCq:
    """A completion queue. Without a ``context`` it is empty until ``resume``."""

    def __init__(self, core: DeviceCore, verbs: CompiledVerbs, context: Any, depth: int) -> None:
        self._core, self._verbs = core, verbs
        self.queue_pairs = 0
        """The number of open queue pairs that complete here."""
        self.depth = depth
        self.cq: Any = None
        self.fd = -1
        self._record = verbs.add_cq(0, _NO_CHANNEL, self.fd)
        self.handle = self._record.handle
        self.is_open = True
        try:
            if context is not None:
                self.resume(context)
        except BaseException:
            verbs.remove(self._record)
            raise

    def resume(self, context: Any) -> None:
        """Create the device's queue behind the handle."""
        core, depth = self._core, self.depth
        doing = f"creating a queue of {depth} entries"
        with failing(core.binding, doing, CREATING), ExitStack() as undo:
            self._channel, self.fd = open_channel(core.binding, context)
            undo.callback(self._channel.close)
            cq = core.binding.cq.CQ(context, depth, None, self._channel)
            undo.callback(cq.close)
            owner, _ = pointers.context_of(context)
            channel, _ = pointers.channel_of(self._channel, owner)
            self.pointer = pointers.cq_of(cq, owner, channel)
            self._verbs.repoint(self._record, self.pointer, channel, self.fd)
            undo.pop_all()
        self.cq = cq

    def suspend(self) -> None:
        """Destroy the device's queue and its channel, which the data path uses no more."""
        cq, self.cq = self.cq, None
        if cq is None:
            return
        binding = self._core.binding
        if destroy(binding, "destroying a completion queue", cq):
            destroy(binding, "destroying a completion channel", self._channel)
        else:
            close_held_channel(binding, self._channel, self.fd)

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
            self.suspend()
            self._core.forget(self)
