"""A session with an agent, shared by the asyncio client and the blocking client."""

from __future__ import annotations

import logging
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import Any, TypeGuard

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import deferring
from host_driver.command_queue.poller import Poller
from host_driver.config import DriverConfig, require_whole
from host_driver.connection.choice import TransportChoice
from host_driver.connection.data_path import DataPath
from host_driver.connection.forking import belongs_to_this_process, why_left
from host_driver.connection.session_watch import SessionState
from host_driver.connection.short_path import ShortPath
from host_driver.control import ControlClient, ControlSession
from host_driver.offload.dispatch import OffloadDispatch
from host_driver.offload.operation import OffloadOperation
from host_driver.offload.request import OffloadRequest
from host_driver.operations.base import (
    DeleteOperation,
    ExistOperation,
    Operation,
    TimedKeys,
    same_error,
)
from host_driver.operations.buffers import (
    BlockList,
    Blocks,
    Keys,
    Positions,
    key_array,
    key_chains,
    listed_blocks,
    listed_buffers,
    require_one_each,
)
from host_driver.operations.matching import (
    ChainHints,
    LackReport,
    MatchEachOperation,
    MatchOperation,
)
from host_driver.operations.oversized import OversizedTransfers
from host_driver.operations.transfer import BlockAccess, RetrieveOperation, StoreOperation, Transfer
from host_driver.operations.typed_buffers import quantised_type
from host_driver.regions.block_threads import BlockThreads
from host_driver.regions.registrations import Registrations
from host_driver.results import RetrieveResult, StoreResult
from host_driver.tracing import CallSpans
from kvlane.capsule import Mark
from kvlane.cluster.v1.cluster_pb2 import ListMembersResponse
from kvlane.codecs.steps import Step, needs_tables, pack_steps
from kvlane.control.v1 import control_pb2
from kvlane.errors import ConfigError, KvlaneError, SessionError, TransferError
from kvlane.namespace import Namespace

_CONTROL_THREADS = 2
_CLOSED = "this connection is closed; connect again"

_logger = logging.getLogger(__name__)


class Session:
    """Operations, registered memory and state of one connection. Any thread may call.

    Each method that returns an ``Operation`` is a call of the API, to which each client gives one
    line. The session takes over ``undo``, which releases the resources of the handshake.
    """

    def __init__(
        self,
        namespace: Namespace,
        config: DriverConfig,
        control: ControlClient,
        opened: ControlSession,
        path: DataPath,
        poller: Poller,
        undo: ExitStack,
    ) -> None:
        self.executor = ThreadPoolExecutor(_CONTROL_THREADS, "kvlane-control")
        """Threads for control calls, so that these block no event loop."""
        self._oversized_thread = ThreadPoolExecutor(1, "kvlane-oversized")
        self._block_threads = BlockThreads(path.threads)
        why_ended = partial(_why_ended, weakref.ref(self))
        self.memory = Registrations(
            path.device,
            partial(control.register_memory, opened.name),
            partial(path.withdraw, partial(control.deregister_memory, opened.name)),
            why_ended,
        )
        self._oversized = OversizedTransfers(self.memory, poller.run, time.monotonic_ns)
        self.draining = False
        self.is_vanishing = False
        """True once the agent has said that it stops, and that its blocks end with it."""
        self.is_left = False
        """True once the connection has moved on, and this session only ends its work."""
        self.transport = TransportChoice("", "")
        self.lacks_rdma = False
        self.address = control.target
        self.list_members: Callable[[], ListMembersResponse] | None = None
        """None unless the agent is a member of a cluster."""
        self.pipeline = opened.pipeline
        self.generation, self.clears = opened.generation, opened.clears
        self.coded_layout = config.cache_layout if needs_tables(opened.pipeline) else None
        """The blocks' layout, if a calibrated step uses it."""
        self.quantised_type = quantised_type(namespace, opened.pipeline)
        self.jobs = OffloadDispatch(self.memory, path.staging, why_ended)
        self.agent_metrics = ""
        """``host:port`` of the metrics of a private emulated agent, where it serves any."""
        self.namespace = namespace
        self._config = config
        self._control = control
        self._opened = opened
        self._path = path
        self.poller = poller
        self.short_path = ShortPath(
            poller, self.memory, path.staging, config, namespace.block_bytes
        )
        self.short_path.quantised_type = self.quantised_type
        self._spans: CallSpans | None = None
        self.on_news: Callable[[], None] = lambda: None
        """Runs in the watch's thread when the agent drains or ends the session."""
        self.require_reachable: Callable[[BlockList], None] = lambda _blocks: None
        self._closed = False
        self._why_closed = _CLOSED
        self._close_lock = threading.Lock()
        undo.callback(self.memory.close)
        undo.callback(self._block_threads.close)
        undo.callback(self.jobs.fallback.close)
        undo.callback(self.executor.shutdown)
        undo.callback(self._oversized_thread.shutdown)
        undo.callback(poller.stop, SessionError("closed before the operation ended"))
        control.watch(opened.name, self._on_news)
        self._undo = undo.pop_all()
        belongs_to_this_process(self)

    # Operations

    def store(
        self,
        keys: Keys,
        blocks: Blocks,
        *,
        persistent: bool = False,
        positions: Positions = None,
        patience_ms: int = 0,
    ) -> Operation[StoreResult]:
        """A STORE of ``blocks[i]`` under ``keys[i]``; ``patience_ms`` limits its wait for room."""
        listed = listed_blocks(blocks, self.namespace, self.quantised_type).at(positions)
        store = self._transfer(StoreOperation, keys, listed, "blocks", persistent=persistent)
        store.patience_ms = patience_ms
        return store

    def retrieve(
        self, keys: Keys, into: Blocks, offset: int | None = None
    ) -> Operation[RetrieveResult]:
        """A RETRIEVE of ``keys[i]`` into ``into[i]``, or of the part of each from ``offset`` on."""
        listed = listed_buffers(into, self.namespace, offset)
        return self._transfer(RetrieveOperation, keys, listed, "into", part_offset=offset)

    def apply(self, step: Step, keys: Keys, into: BlockList) -> Operation[RetrieveResult]:
        """A RETRIEVE of a custom step's output for each block."""
        if self.jobs.offered.find(step.algorithm, undo=step.undo) is None:
            raise ConfigError(f"the agent lacks the step {step.algorithm}; see its offload.steps")
        transfer = self._transfer(RetrieveOperation, keys, into, "into")
        transfer.step = pack_steps([step])
        return transfer

    def store_listed(self, keys: Keys, blocks: BlockList) -> Operation[StoreResult]:
        """A STORE of blocks of any length, as a conversation has them."""
        return self._transfer(StoreOperation, keys, blocks, "blocks")

    def retrieve_listed(self, keys: Keys, into: BlockList) -> Operation[RetrieveResult]:
        """A RETRIEVE of such blocks."""
        return self._transfer(RetrieveOperation, keys, into, "into")

    def match(self, keys: Keys) -> Operation[int]:
        """A MATCH of a key chain."""
        return MatchOperation(self._request(keys))

    def match_each(
        self, chains: Sequence[Keys], mark: Mark = Mark.NONE
    ) -> Operation[NDArray[np.int64]]:
        """A MATCH of each of many key chains."""
        self.require_open()
        return MatchEachOperation(key_chains(chains), self._deadline_ns(), mark)

    def hint_chains(self, chains: Sequence[Keys]) -> Operation[None]:
        """The hints for chains of at least two keys."""
        self.require_open()
        return ChainHints(list(map(key_array, chains)), self._deadline_ns())

    def report_lack(self, keys: Keys, mark: Mark) -> Operation[None]:
        """The report of at least one block that the host lacks."""
        self.require_open()
        return LackReport([key_array(keys)], mark, self._deadline_ns())

    def exist(self, keys: Keys) -> Operation[NDArray[np.bool_]]:
        """An EXIST of each key."""
        return ExistOperation(self._request(keys))

    def delete(self, keys: Keys) -> Operation[NDArray[np.uint8]]:
        """A DELETE of each key."""
        return DeleteOperation(self._request(keys))

    def offload(self, request: OffloadRequest) -> OffloadOperation:
        """An OFFLOAD of the buffers that the agent can take."""
        self.require_open()
        return self.jobs.operation(request, self._deadline_ns())

    def start(self, operation: Operation[Any], *, traced: bool = True) -> None:
        """Start an operation and return at once; its callbacks come from other threads."""
        if traced and self._spans is not None:
            deferring(self._spans.follow, operation)
        work: Callable[[Any], None]
        if _is_oversized(operation):
            thread, work = self._oversized_thread, self._oversized.run
        elif not _agent_knows(operation):
            thread, work = self.executor, self._announce_and_submit
        else:
            self.poller.submit(operation)
            return
        try:
            deferring(self._hand_to, thread, work, operation)
        except RuntimeError:  # shut down since the operation was made
            operation.give_up(SessionError(self._why_closed))

    def run(self, operation: Operation[Any]) -> None:
        """Drive an operation to its end in the calling thread."""
        deferring(self._begin, operation, self.poller.run)

    def post(self, operation: Operation[Any]) -> None:
        """Send an operation's first commands; call ``finish`` next. An oversized transfer runs to
        its end here."""
        deferring(self._begin, operation, self.poller.post)

    def attempt(self, operation: Operation[Any]) -> None:
        """Drive an operation without buffers for a few milliseconds; the poller does the rest."""
        self.poller.attempt(operation)

    # State

    def trace_to(self, spans: CallSpans | None) -> None:
        """Give sampled calls a span."""
        self._spans = self.short_path.spans = spans

    def counters(self) -> dict[str, int]:
        """Counters of the host's NIC and of offload jobs."""
        self.require_open()
        return self._path.device.counters() | self.jobs.counters

    def report_drops(self, drops: Mapping[str, int]) -> None:
        """Have the agent count blocks that were not stored, by the counter's name."""
        self._control.report_drops(self._opened.name, drops)

    def report_saved_tokens(self, tokens: int) -> None:
        """Have the agent count the tokens in retrieved blocks that do not tell them."""
        self.require_open()
        require_whole("tokens", tokens)
        if not 0 <= tokens < 1 << 64:
            raise ConfigError(f"tokens is {tokens}; pass the count since the last report")
        self._control.report_drops(self._opened.name, {"saved_tokens": tokens})

    def stats(self) -> control_pb2.GetStatsResponse:
        """The agent's counters and gauges."""
        self.require_open()
        return self._control.stats()

    def converse(self, method: str, request: Any) -> Any:
        """Make a control call on one of this session's conversations. It may wait for the tiers."""
        self.require_open()
        request.conversation.session = self._opened.name
        return self._control.conversations(method, request, self._config.operation_timeout_ms)

    def require_open(self) -> None:
        """Raise ``SessionError`` if the session is closed."""
        if self._closed:
            raise SessionError(self._why_closed)

    def leave_to_parent(self) -> None:
        """In a forked child: every call fails from now on, and ``close`` does nothing."""
        self._closed = True
        self._why_closed = why_left()
        self._close_lock = threading.Lock()
        self.poller.leave_to_parent(SessionError(self._why_closed))
        self._path.forget_memory()

    def close(self, *, tell_agent: bool = True) -> None:
        """End the session at the agent, then release everything. A second call does nothing.

        An agent that is not told notices the closed watch; its late writes find no region.
        """
        with self._close_lock:
            if self._closed:
                return
            self._closed = True
            self.short_path.close()
            if tell_agent:
                self._end_at_agent()
            else:
                self._control.close()  # ends the control calls that operations wait for
            self._undo.close()

    def _end_at_agent(self) -> None:
        try:
            # No transfer is under way when this returns, if the agent is there to answer.
            self._control.close_session(self._opened.name)
        except KvlaneError as error:
            _logger.info("the session ended without the agent: %s", error)

    def _on_news(self, state: SessionState, reason: str) -> None:
        if state is SessionState.FLOW_ENDED:
            self.poller.give_up_flow(int(reason))
            return
        if state is SessionState.DRAINING:
            self.draining = True
            _logger.info("the agent is draining: %s", reason)
        elif state is SessionState.VANISHING:
            self.is_vanishing = True
        elif state is SessionState.OPEN:
            self.draining = False
        elif state.terminal and not self._closed:
            self.poller.fail(TransferError(f"the session has ended ({reason}); connect anew"))
        if state is not SessionState.OPEN and not self._closed:
            self.on_news()

    def _request(self, keys: Keys) -> TimedKeys:
        self.require_open()
        return TimedKeys(key_array(keys), self._deadline_ns())

    def _deadline_ns(self) -> int:
        return time.monotonic_ns() + self._config.operation_timeout_ms * 1_000_000

    def _transfer[T](
        self,
        kind: type[Transfer[T]],
        keys: Keys,
        blocks: BlockList,
        name: str,
        *,
        persistent: bool = False,
        part_offset: int | None = None,
    ) -> Transfer[T]:
        request = self._request(keys)
        require_one_each(len(request.keys), blocks, name)
        self.require_reachable(blocks)
        staging = self._path.staging
        located = self.memory.locate(blocks)
        transfer = kind(
            request,
            BlockAccess(blocks, located.rkeys, staging, self._block_threads),
            # A checksum covers a whole block, so parts are not verified.
            checksums=self._config.verify_checksums and part_offset is None,
            persistent=persistent,
            part_offset=part_offset,
        )
        transfer.regions = located.regions
        return transfer

    def _begin(self, operation: Operation[Any], drive: Callable[[Operation[Any]], None]) -> None:
        """Drive an operation once the agent knows its memory."""
        if self._spans is not None:
            self._spans.follow(operation)
        if _is_oversized(operation):
            self._oversized.run(operation)
            return
        if not _agent_knows(operation):
            self._announce(operation)
        if not operation.ended:
            drive(operation)

    def _hand_to(
        self, thread: ThreadPoolExecutor, work: Callable[[Any], None], operation: Operation[Any]
    ) -> None:
        self.poller.expect(operation)
        thread.submit(self._contained, work, operation)

    def _contained(self, work: Callable[[Any], None], operation: Operation[Any]) -> None:
        """Run ``work``; an exception ends the operation, so that its caller does not hang."""
        try:
            work(operation)
        except Exception as error:
            _logger.exception("an operation could not be carried out")
            operation.give_up(TransferError(f"the driver failed: {error!r}"))

    def _announce_and_submit(self, operation: Operation[Any]) -> None:
        self._announce(operation)
        if not operation.ended:
            self.poller.submit(operation)

    def _announce(self, operation: Operation[Any]) -> None:
        """Tell the agent of the regions that an operation uses; end it if that fails."""
        try:
            self.memory.announce(operation.regions)
        except KvlaneError as error:
            operation.give_up(error)

    def why_ended(self) -> KvlaneError | None:
        """Return the error that ended the session, or None while it works."""
        if self._closed:
            return SessionError(self._why_closed)
        failure = self.poller.failure
        return None if failure is None else same_error(failure)


def _why_ended(session: weakref.ref[Session]) -> KvlaneError | None:
    """``Session.why_ended`` by a weak reference: a cycle would wait for the collector."""
    held = session()
    return SessionError(_CLOSED) if held is None else held.why_ended()


def _agent_knows(operation: Operation[Any]) -> bool:
    for region in operation.regions:  # noqa: SIM110  (a generator costs more than the look)
        if not region.announced:
            return False
    return True


def _is_oversized(operation: Operation[Any]) -> TypeGuard[Transfer[Any]]:
    if not operation.needs_staging or not isinstance(operation, Transfer):
        return False
    return bool(operation.placement.oversized.any())
