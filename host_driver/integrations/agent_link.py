"""The engines' use of a connection with a fallback: a call that fails becomes a miss.

An engine can recompute any block, so it needs no pool, and the agent gets the whole deadline.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from host_driver.config import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.connection.session import Session
from host_driver.connection.switch import LOSSES
from host_driver.conversations.calls import ConversationCalls
from host_driver.emulated import is_emulated
from host_driver.fallback.clients import SyncFallbackDpu
from host_driver.fallback.config import FallbackConfig
from host_driver.fallback.memory import LastingMemory
from host_driver.fallback.supervisor import Supervisor
from host_driver.integrations.engine_pipeline import (
    quantiser_of,
    require_quantisable,
    require_same_quantiser,
)
from host_driver.integrations.generations import Generations
from host_driver.integrations.key_batches import adopted_keys
from host_driver.integrations.nearest_nic import with_nearest_nic
from host_driver.integrations.sent_transfer import SaveTerms, outcome_of, send_retrieve, send_store
from host_driver.operations.base import Operation, same_error
from host_driver.operations.buffers import Blocks, Keys, Positions, key_array
from host_driver.results import RetrieveResult, StoreResult
from host_driver.sync import Begun, SyncDpu
from kvlane.capsule import HEARTBEAT_KEY, KeyArray, KeyStatus, Mark
from kvlane.codecs.steps import needs_tables
from kvlane.errors import (
    ConfigError,
    KvlaneError,
    NamespaceMismatchError,
    OverQuotaError,
    PermissionDeniedError,
    StaleVersionError,
    VersionMismatchError,
)
from kvlane.kernels.jit.progress import to_stderr
from kvlane.limits import MAX_KEYS_PER_CAPSULE, MAX_PATIENCE_MS
from kvlane.namespace import Namespace, tokens_saved_by_block

DEFAULT_DEADLINE_MS = 2_000
"""Timeout of one call. An engine computes a few thousand tokens in that time."""
START_WAIT_S = 5.0
"""An engine's start waits so long for its connection, or for a deadline if that is longer."""
_HEARTBEAT_MS = 500
_UNCOUNTED = key_array([HEARTBEAT_KEY])
_TOO_LONG = "too long"
_SETUP_ERRORS = (ConfigError, NamespaceMismatchError, VersionMismatchError)
"""Setup errors, which a retry cannot fix."""

_logger = logging.getLogger(__name__)


class _OutdatedSaveError(StaleVersionError):
    """A save has blocks from before a clear."""


@dataclass(slots=True)
class LinkFigures:
    """Counters of a link's connections and calls."""

    connects: int = 0
    calls: int = 0
    failed: int = 0
    """Calls during which the connection was lost."""
    skipped: int = 0
    """Calls made while there was no connection."""


@dataclass(frozen=True, slots=True)
class LinkCall[T]:
    """A call in progress."""

    ended: bool
    """True if ``result`` will not block."""
    result: Callable[[], T]
    """Waits for the call and returns its value, like ``AgentLink.call``. Call it once."""


class AgentLink:
    """Makes an engine's calls, from any thread, and counts them."""

    def __init__(
        self,
        target: str,
        namespace: Namespace,
        *,
        salt: bytes = b"",
        config: DriverConfig | None = None,
        deadline_ms: int = DEFAULT_DEADLINE_MS,
        wait_s: float | None = START_WAIT_S,
    ) -> None:
        """Connect, or keep trying in the background.

        Only setup errors are raised, and only within ``wait_s``; later ones are logged. None waits
        for the first attempt, as the link to a private agent always does.
        """
        asked = read_arguments(target, namespace, salt, config)
        # A private agent ends with its session.
        config = replace(asked.config, follows_clears=not is_emulated(asked.target))
        self._asked = asked._replace(config=with_nearest_nic(config))
        self.generations = Generations(time.monotonic())
        self._has_started = False
        self.address = ""
        """The agent of the last session."""
        self.deadline_ms = deadline_ms
        self.patience_ms = min(max(int(deadline_ms) // 2, 1), MAX_PATIENCE_MS)
        """A sent STORE's wait for room. A load that needs room behind it keeps half its time."""
        self._wait_s = None if is_emulated(asked.target) else wait_s
        if self._wait_s:
            self._wait_s = max(self._wait_s, deadline_ms / 1e3)
        self.pipeline = self._asked.config.pipeline
        """The steps that stored blocks pass, with those that the last agent has added."""
        require_quantisable(namespace, self.pipeline)
        if needs_tables(self.pipeline) and self._asked.config.cache_layout is None:
            raise ConfigError(
                f"{quantiser_of(self.pipeline)} needs the blocks' layout, which only vLLM's "
                f"connector and PromptCache tell; take int8, or remove it from pipeline"
            )
        self.figures = LinkFigures()
        self._reports_tokens = not tokens_saved_by_block(namespace)
        self._memories: list[Any] = []
        self._refusals: set[str] = set()
        self._transport = ""
        self._connect()
        self._has_started = True

    def _connect(self) -> None:
        self._pid, self._memory = os.getpid(), LastingMemory(None)
        self._reporter = ThreadPoolExecutor(1, "kvlane-drops")
        self._reporting, self._unreported = threading.Lock(), Counter[str]()
        for each in self._memories:
            self._memory.register(each)
        # An agent that answers nothing for a call's deadline is lost, also between calls.
        missed = max(3, -(-self.deadline_ms // _HEARTBEAT_MS))
        self._supervisor = Supervisor(
            self._asked,
            FallbackConfig(
                policy="fail", heartbeat_ms=_HEARTBEAT_MS, missed_beats=missed, good_beats=1
            ),
            self._memory,
            self.deadline_ms,
            accept=self._accept,
            may_pass=lambda error: not isinstance(error, _SETUP_ERRORS),
            wait_s=self._wait_s,
        )
        self._dpu = SyncFallbackDpu(self._supervisor)

    @property
    def generation(self) -> int:
        """Rises when a new session tells of a clear or may hide one, before any call takes it."""
        return self.generations.present.number

    @property
    def is_up(self) -> bool:
        """Whether calls go to an agent."""
        return self._supervisor.switch.session is not None

    @property
    def has_connected(self) -> bool:
        """Whether an agent has ever answered. All kernels are loaded by then."""
        return self.figures.connects > 0

    def register(self, memory: Any) -> None:
        """Call ``SyncDpu.register`` for this session and every later one."""
        self._dpu.register(memory)
        self._memories.append(memory)

    def free(self, memory: Any) -> None:
        """Undo ``register``."""
        self._memories = [each for each in self._memories if each is not memory]
        self._dpu.free(memory)

    def call[T](self, operation: Callable[[SyncDpu], T], otherwise: T) -> T:
        """Return ``operation(dpu)``, or ``otherwise`` if the agent fails. Raise ``ConfigError``."""
        if self._pid not in (0, os.getpid()):  # a forked child needs a connection of its own
            self._connect()
        if not self.is_up:
            self.figures.skipped += 1
            return otherwise
        self.figures.calls += 1
        return self._attempt(partial(operation, self._dpu), otherwise)

    def begin[T](self, operation: Callable[[SyncDpu], Begun[T]]) -> LinkCall[T | None]:
        """Start an operation without waiting. Its result is None if the agent fails."""
        if (begun := self.call(operation, None)) is None:
            return LinkCall(True, lambda: None)
        return LinkCall(begun.ended, partial(self._attempt, begun.result, None))

    def store(
        self, keys: Keys, blocks: Any, positions: Any = None, generation: int | None = None
    ) -> NDArray[np.bool_]:
        """Store blocks, and mark those that the agent now has. Warn of blocks that are too long."""
        told = positions if self._asked.config.cache_layout else None
        store = self._unless_outdated(generation, Session.store)
        result = self.call(lambda dpu: dpu._call(store, keys, blocks, positions=told), None)
        if result is None:
            return np.zeros(len(keys), np.bool_)
        self._warn_of_length(result)
        return result.ok

    def send_retrieve(
        self, keys: KeyArray, into: Blocks, offset: int | None
    ) -> Callable[[], RetrieveResult]:
        """Send a RETRIEVE, and return the wait for it, with which its deadline begins."""
        wait = self._send(self.deadline_ms, send_retrieve, keys, into, offset)
        return lambda: (
            wait() or RetrieveResult(_aborted(keys), *np.zeros((2, len(keys)), np.uint32))
        )

    def send_store(
        self, keys: KeyArray, blocks: Blocks, positions: Positions, terms: SaveTerms
    ) -> Callable[[], StoreResult]:
        """Send a STORE with ``patience_ms``, and return the wait for it.

        Its deadline allows for an older agent, which ignores that. Heartbeats find a silent one.
        """
        told = positions if self._asked.config.cache_layout else None
        timeout_ms = self.deadline_ms + MAX_PATIENCE_MS
        if terms.replaces:
            self.call(lambda dpu: dpu.delete(keys), None)
        send = self._unless_outdated(terms.generation, send_store)
        wait = self._send(timeout_ms, send, keys, blocks, told, self.patience_ms)

        def result() -> StoreResult:
            stored = wait() or StoreResult(_aborted(keys))
            self._warn_of_length(stored)
            return stored

        return result

    def probe(self, keys: Keys) -> NDArray[np.bool_] | None:
        """Mark the stored keys, without changing the hit rate; None if the agent fails."""
        rows = key_array(keys)
        found = np.zeros(len(rows), np.bool_)
        for start in range(0, len(rows), MAX_KEYS_PER_CAPSULE - 1):
            part = slice(start, start + MAX_KEYS_PER_CAPSULE - 1)
            asked = np.concatenate((_UNCOUNTED, rows[part]))
            if (answer := self.call(partial(SyncDpu.exist, keys=asked), None)) is None:
                return None
            found[part] = answer[1:]
        return found

    def check(self, keys: Keys) -> NDArray[np.bool_]:
        """Like ``probe``, but an agent that fails has no blocks."""
        found = self.probe(keys)
        return np.zeros(len(keys), np.bool_) if found is None else found

    def hint_chains(self, chains: list[KeyArray]) -> None:
        """Tell the agent the order of chains, without counting a use."""
        if chains := [each for each in chains if len(each) > 1]:
            self.call(lambda dpu: dpu._call(Session.hint_chains, chains), None)

    def match_chains(self, chains: Sequence[Keys], mark: Mark) -> NDArray[np.int64] | None:
        """Return each chain's stored prefix, or None if the agent fails."""
        return self.call(lambda dpu: dpu._call(Session.match_each, chains, mark), None)

    def start_refresh(self, keys: KeyArray) -> None:
        """Send a MATCH for its effect on eviction, and ignore its answer."""
        session = self._supervisor.switch.session
        if session is not None and session.poller.has_room():
            self._attempt(lambda: session.start(session.match_each([keys], Mark.REFRESH)), None)

    def report_lack(self, keys: KeyArray, mark: Mark) -> None:
        """Tell the agent of blocks that the engine lacks, without waiting."""
        if (session := self._supervisor.switch.session) is not None:
            self._attempt(lambda: session.start(session.report_lack(keys, mark)), None)

    def converse[T](
        self, name: str, operation: Callable[[ConversationCalls], T], otherwise: T
    ) -> T:
        """Like ``call``, for a conversation. Each kind of failure is logged once."""

        def attempt(dpu: SyncDpu) -> T:
            calls = ConversationCalls(self._supervisor.switch, dpu.root_key, name)
            try:
                return operation(calls)
            except KvlaneError as error:
                self.figures.failed += 1
                if (kind := type(error).__name__) not in self._refusals:
                    self._refusals.add(kind)
                    _logger.warning("kvlane: conversation %r: %s", name, error)
                return otherwise

        return self.call(attempt, otherwise)

    def report_nonfinite(self, blocks: int) -> None:
        """Tell the agent of blocks that were dropped for NaN or infinity."""
        self.report_drops(nonfinite_blocks=blocks)

    def report_saved_tokens(self, tokens: int) -> None:
        """Tell the agent of loaded tokens, unless it counts them by their blocks."""
        if tokens and self._reports_tokens:
            self.report_drops(saved_tokens=tokens)

    def report_drops(self, **drops: int) -> None:
        """Add to the agent's counters, without waiting. An absent agent does not count them."""
        with self._reporting:
            if not self._unreported:
                with suppress(RuntimeError):  # the link is closed, or the interpreter is ending
                    self._reporter.submit(self._send_report)
            self._unreported.update(drops)

    def _send_report(self) -> None:
        with self._reporting:
            drops, self._unreported = self._unreported, Counter()
        if (session := self._supervisor.switch.session) is not None:
            _report(session, drops)

    def rouse(self) -> None:
        """Wake a sleeping agent ahead of a call."""
        try:
            self._dpu.rouse()
        except KvlaneError as error:
            _logger.debug("kvlane: could not wake the agent: %s", error)

    def close(self) -> None:
        """End the connection; no transfer touches any memory when this returns."""
        if self._pid == os.getpid():
            self._reporter.shutdown()
        self._pid = 0
        self._dpu.close()
        # The owner of a mapping cannot close it while a view exists.
        self._memories.clear()
        self._memory.forget_all()

    def _accept(self, session: Session) -> None:
        require_same_quantiser(self._asked.config.pipeline, session.pipeline)
        self.pipeline, self.address = session.pipeline, session.address
        heard_s = self._supervisor.heard_s if self._has_started else None
        if self.generations.hear(session.generation, session.clears, time.monotonic(), heard_s):
            _report(session, {"sessions_in_doubt": 1})
        adopted_keys(HEARTBEAT_KEY, _UNCOUNTED)  # loads the kernel outside the engine's threads
        self.figures.connects += 1
        # Engines configure only their own loggers, so the driver's line would be lost.
        if session.transport.name != self._transport and not _logger.isEnabledFor(logging.INFO):
            to_stderr(str(session.transport))
        self._transport = session.transport.name

    def _unless_outdated[T](
        self, generation: int | None, store: Callable[..., Operation[T]]
    ) -> Callable[..., Operation[T]]:
        """Test a save when its session is chosen. A later clear ends that session."""

        def tested(session: Session, *arguments: Any, **options: Any) -> Operation[T]:
            if not self.generations.admits(generation):
                raise _OutdatedSaveError
            return store(session, *arguments, **options)

        return tested

    def _send(
        self, timeout_ms: int, send: Callable[..., Operation[Any]], *arguments: Any
    ) -> Callable[[], Any]:
        """Send a transfer. The returned wait gives its result, or None if the agent fails."""
        switch = self._supervisor.switch
        if (session := switch.session) is None:
            self.figures.skipped += 1
            return lambda: None
        self.figures.calls += 1

        def recover(error: KvlaneError) -> Any:
            if isinstance(error, LOSSES):
                switch.give_up(session, error)
                if session.is_left and self.is_up:  # the connection has moved to another member
                    return self._send(timeout_ms, send, *arguments)()
            self._note_failure(error)
            return None

        def wait() -> Any:
            try:
                return outcome_of(session, operation, timeout_ms)
            except KvlaneError as error:
                return recover(error)

        try:
            operation = send(session, *arguments)
        except KvlaneError as error:
            return partial(recover, same_error(error))
        return wait

    def _attempt[T](self, operation: Callable[[], T], otherwise: T) -> T:
        try:
            return operation()
        except KvlaneError as error:
            self._note_failure(error)
            return otherwise

    def _note_failure(self, error: KvlaneError) -> None:
        if isinstance(error, ConfigError):
            raise error
        if isinstance(error, _OutdatedSaveError):
            return
        self.figures.failed += 1
        # The session is sound after a refusal: an engine that may only read keeps its hits.
        is_refusal = isinstance(error, PermissionDeniedError | OverQuotaError)
        if is_refusal and str(error) not in self._refusals:
            self._refusals.add(str(error))
            _logger.warning("kvlane: %s", error)

    def _warn_of_length(self, result: StoreResult) -> None:
        if KeyStatus.BAD_LENGTH in result.statuses.tobytes() and _TOO_LONG not in self._refusals:
            self._refusals.add(_TOO_LONG)
            _logger.warning("kvlane: %s", result)


def _report(session: Session, counts: dict[str, int]) -> None:
    try:
        session.report_drops(counts)
    except KvlaneError as error:
        _logger.debug("kvlane: could not report %s: %s", counts, error)


def _aborted(keys: KeyArray) -> NDArray[np.uint8]:
    return np.full(len(keys), KeyStatus.ABORTED, np.uint8)


def unbroken(stored: NDArray[np.bool_]) -> int:
    """Count the leading true values. Blocks after a missing one are useless to an engine."""
    return int(np.logical_and.accumulate(stored).sum())
