"""The blocking client: the same calls as ``Dpu``, driven by the calling thread."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Self, Unpack

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import defers_signals, undoing
from host_driver.config import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.connection.client_base import Client, short_opcode
from host_driver.connection.opening import open_session
from host_driver.connection.session import Session
from host_driver.connection.switch import RETURNED
from host_driver.conversations.conversation import ConversationOptions, SyncConversation
from host_driver.offload.calls import OffloadCalls
from host_driver.offload.fallback import run_on_host
from host_driver.offload.request import OffloadRequest, Steps, applied_result, applied_targets
from host_driver.operations.base import Operation
from host_driver.operations.buffers import Blocks, Keys, Positions
from host_driver.results import OffloadResult, RetrieveResult, StoreResult
from kvlane.codecs.steps import Step
from kvlane.control.v1 import control_pb2
from kvlane.errors import TransferError
from kvlane.namespace import Namespace


class Begun[T]:
    """A call that has been started and may still run."""

    def __init__(
        self,
        operation: Operation[T] | None,
        finish: Callable[[], T],
        cancel: Callable[[], None] = lambda: None,
    ) -> None:
        self._operation, self._finish, self._results = operation, finish, list[T]()
        self._cancel = cancel

    @property
    def ended(self) -> bool:
        """True if ``result`` would not block."""
        return self._operation is None or self._operation.ended

    def result(self) -> T:
        """Wait for the call, and return its result or raise its error. Ctrl-C cancels it."""
        if not self._results:  # the pool must not be asked twice
            self._results.append(undoing(self._cancel, self._finish))
        return self._results[0]


class SyncDpu(Client, OffloadCalls[OffloadResult]):
    """A connection made by ``connect_sync``, with the calls of ``Dpu``. Any thread may call."""

    def store(
        self, keys: Keys, blocks: Blocks, *, persistent: bool = False, positions: Positions = None
    ) -> StoreResult:
        """Publish ``blocks[i]`` under ``keys[i]``; see ``Dpu.store``."""
        return self._call(Session.store, keys, blocks, persistent=persistent, positions=positions)

    def retrieve(self, keys: Keys, into: Blocks, *, offset: int | None = None) -> RetrieveResult:
        """Fetch the block of ``keys[i]``, or its part from ``offset`` on, into ``into[i]``."""
        return self._call(Session.retrieve, keys, into, offset=offset)

    def get(self, key: bytes) -> bytes | None:
        """Return a block's bytes, or None if it is not stored; see ``Dpu.get``."""
        read = self._whole_block()
        while read.is_open:
            read.take(self.retrieve([key], read.buffer))
        return read.block

    def match(self, keys: Keys) -> int:
        """Length in keys of the longest prefix of ``keys`` that is stored."""
        return self._call(Session.match, keys)

    def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains at once."""
        return self._call(Session.match_each, chains)

    def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """For each key, whether it is stored now; this pins nothing."""
        return self._call(Session.exist, keys)

    def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete blocks, and return each key's ``KeyStatus``; see ``Dpu.delete``."""
        return self._call(Session.delete, keys)

    @defers_signals
    def conversation(self, name: str, **options: Unpack[ConversationOptions]) -> SyncConversation:
        """Open a conversation, or begin one; see ``Dpu.conversation``."""
        return SyncConversation(self._switch, self.root_key, name, **options)

    def begin_exist(self, keys: Keys) -> Begun[NDArray[np.bool_]]:
        """Start an ``exist``, and block for a few milliseconds at most."""
        return self._begin(Session.attempt, Session.exist, keys)

    def begin_store(self, keys: Keys, blocks: Blocks) -> Begun[StoreResult]:
        """Start a ``store``, so that one thread can keep several connections busy. Call ``result``
        soon, because it drives the transfer."""
        return self._begin(Session.post, Session.store, keys, blocks)

    def begin_retrieve(self, keys: Keys, into: Blocks) -> Begun[RetrieveResult]:
        """Start a ``retrieve``, in the manner of ``begin_store``."""
        return self._begin(Session.post, Session.retrieve, keys, into)

    def rouse(self) -> None:
        """Wake a sleeping agent, because a call will follow soon."""
        if (session := self._switch.session) is not None:
            session.poller.rouse_agent()

    def offload(self, steps: Steps, sources: Blocks, into: Blocks | None = None) -> OffloadResult:
        """Run ``steps`` over ``sources[i]`` into ``into[i]``; see ``Dpu.offload``."""
        if (session := self._switch.session) is None:
            request = OffloadRequest(steps, sources, into)
            self._switch.begin_host_call()
            run_on_host(request)
            return request.conclude()
        session.require_open()
        jobs = session.jobs
        call = jobs.plan_short(steps, sources, into)
        loaded = call and session.short_path.offload(*call[1])
        if call and loaded and (short := jobs.run_short(loaded, call)):
            return short if isinstance(short, OffloadResult) else jobs.finish(short)
        if (encrypted := jobs.encrypt_rows(steps, sources, into)) is not None:
            return encrypted
        request = jobs.request(steps, sources, into, call)
        if not request.needs_host:
            session.run(session.offload(request))
        return jobs.finish(request)

    def apply(self, step: Step, keys: Keys, into: Blocks | None = None) -> OffloadResult:
        """Run a custom step over stored blocks at the agent; see ``Dpu.apply``."""
        targets = applied_targets(step, keys, into)
        return applied_result(self._call(Session.apply, step, keys, targets), targets)

    @defers_signals
    def free(self, memory: Any) -> None:
        """Deregister memory; no transfer touches it after this returns."""
        self._switch.require_open()
        self._switch.memory.release(self._switch.memory.forget(memory))

    @defers_signals
    def stats(self) -> control_pb2.GetStatsResponse:
        """The agent's counters and gauges."""
        return self._switch.needed_session().stats()

    @defers_signals
    def report_saved_tokens(self, tokens: int) -> None:
        """Add to the agent's saved tokens, if its blocks do not tell them, as when padded."""
        self._switch.needed_session().report_saved_tokens(tokens)

    @defers_signals
    def close(self) -> None:
        """End the session; other threads' calls fail. A second call does nothing."""
        self._switch.end(True)

    @defers_signals
    def abandon(self) -> None:
        """Close without waiting for the agent, which may not answer."""
        self._switch.end(False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call[T](self, call: Callable[..., Operation[T]], *arguments: Any, **options: Any) -> T:
        """Make a call of ``Session``; if that loses the agent, the pool answers."""
        switch, opcode = self._switch, short_opcode(call, options)
        given = (*arguments, options["offset"]) if "offset" in options else arguments
        result: T = RETURNED
        while result is RETURNED:
            if (session := switch.session) is not None:
                try:
                    short: T | None = session.short_path.call(opcode, *given) if opcode else None
                    if short is not None:
                        return short
                    session.run(operation := call(session, *arguments, **options))
                    return operation.outcome()
                except switch.losses as error:
                    switch.give_up(session, error)
            result = switch.ask_pool(call, *arguments, **options)
        return result

    def _begin[T](
        self,
        start: Callable[[Session, Operation[T]], None],
        call: Callable[..., Operation[T]],
        *arguments: Any,
    ) -> Begun[T]:
        switch = self._switch
        if (session := switch.session) is not None:
            try:
                operation = call(session, *arguments)
                cancel = partial(session.poller.cancel_and_wait, operation)
                finish = partial(self._finish, session, operation, call, arguments)
                begun = Begun(operation, finish, cancel)
                undoing(cancel, start, session, operation)
                return begun
            except switch.losses as error:
                switch.give_up(session, error)
        result = self._call(call, *arguments)
        return Begun(None, lambda: result)

    def _finish[T](
        self,
        session: Session,
        operation: Operation[T],
        call: Callable[..., Operation[T]],
        arguments: tuple[Any, ...],
    ) -> T:
        if operation.is_cancelled:
            raise TransferError("an exception in result() has cancelled this call; begin it again")
        try:
            if not operation.ended:
                session.poller.finish(operation)
            return operation.outcome()
        except self._switch.losses as error:
            self._switch.give_up(session, error)
        return self._call(call, *arguments)


def connect_sync(
    target: str | Sequence[str],
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
) -> SyncDpu:
    """Connect to one agent; ``host_driver.connect`` describes the arguments and errors."""
    asked = read_arguments(target, namespace, salt, config)
    return SyncDpu(open_session(asked.target, asked.namespace, asked.config), asked.root)
