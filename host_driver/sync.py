"""The blocking client: the same calls as ``Dpu``, driven by the calling thread."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Generic, TypeVar

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.single_job import DELETE, EXIST, MATCH, RETRIEVE, STORE
from host_driver.config import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.connection.client_base import Client
from host_driver.connection.opening import open_session
from host_driver.connection.session import Session
from host_driver.offload.calls import OffloadCalls
from host_driver.offload.request import Steps
from host_driver.operations.base import Operation
from host_driver.operations.buffers import Blocks, Keys
from host_driver.results import OffloadResult, RetrieveResult, StoreResult
from kvlane.control.v1 import control_pb2
from kvlane.namespace import Namespace

T = TypeVar("T")


class Begun(Generic[T]):
    """A call that has been started and may still run."""

    def __init__(self, session: Session, operation: Operation[T]) -> None:
        self._session, self._operation = session, operation

    @property
    def ended(self) -> bool:
        """True if ``result`` would not block."""
        return self._operation.ended

    def result(self) -> T:
        """Wait for the call, and return its result or raise its error."""
        if not self._operation.ended:
            self._session.poller.finish(self._operation)
        self._operation.raise_error()
        return self._operation.result()


class SyncDpu(Client, OffloadCalls[OffloadResult]):
    """A connection made by ``connect_sync``, with the calls of ``Dpu``. Any thread may call."""

    def store(self, keys: Keys, blocks: Blocks, *, persistent: bool = False) -> StoreResult:
        """Publish ``blocks[i]`` under ``keys[i]``; see ``Dpu.store``."""
        short = None if persistent else self._short_path.call(STORE, keys, blocks)
        return short or self._run(self._session.store(keys, blocks, persistent=persistent))

    def retrieve(self, keys: Keys, into: Blocks, *, offset: int | None = None) -> RetrieveResult:
        """Fetch the block of ``keys[i]``, or its part from ``offset`` on, into ``into[i]``."""
        short = self._short_path.call(RETRIEVE, keys, into) if offset is None else None
        return short or self._run(self._session.retrieve(keys, into, offset))

    def match(self, keys: Keys) -> int:
        """Length in keys of the longest prefix of ``keys`` that is stored."""
        short = self._short_path.call(MATCH, keys)
        return self._run(self._session.match(keys)) if short is None else short

    def match_each(self, chains: Sequence[Keys]) -> NDArray[np.int64]:
        """Run ``match`` for many chains at once."""
        return self._run(self._session.match_each(chains))

    def exist(self, keys: Keys) -> NDArray[np.bool_]:
        """For each key, whether it is stored now; this pins nothing."""
        short = self._short_path.call(EXIST, keys)
        return self._run(self._session.exist(keys)) if short is None else short

    def begin_exist(self, keys: Keys) -> Begun[NDArray[np.bool_]]:
        """Start an ``exist``, and block for a few milliseconds at most."""
        operation = self._session.exist(keys)
        self._session.poller.attempt(operation)
        return Begun(self._session, operation)

    def begin_store(self, keys: Keys, blocks: Blocks) -> Begun[StoreResult]:
        """Start a ``store``, so that one thread can keep several connections busy. Call ``result``
        soon, because it drives the transfer."""
        return self._post(self._session.store(keys, blocks))

    def begin_retrieve(self, keys: Keys, into: Blocks) -> Begun[RetrieveResult]:
        """Start a ``retrieve``, in the manner of ``begin_store``."""
        return self._post(self._session.retrieve(keys, into))

    def rouse(self) -> None:
        """Wake a sleeping agent, because a call will follow soon."""
        self._session.poller.rouse_agent()

    def delete(self, keys: Keys) -> NDArray[np.uint8]:
        """Delete blocks, and return each key's ``KeyStatus``."""
        short = self._short_path.call(DELETE, keys)
        return self._run(self._session.delete(keys)) if short is None else short

    def offload(self, steps: Steps, sources: Blocks, into: Blocks | None = None) -> OffloadResult:
        """Run ``steps`` over ``sources[i]`` into ``into[i]``; see ``Dpu.offload``."""
        self._session.require_open()
        jobs = self._session.jobs
        call = jobs.plan_short(steps, sources, into)
        loaded = call and self._short_path.offload(*call[1])
        if call and loaded and (short := jobs.run_short(loaded, call)):
            return short if isinstance(short, OffloadResult) else jobs.finish(short)
        operation = self._session.offload(steps, sources, into, call)
        try:
            self._session.run(operation)
        except BaseException:
            operation.request.is_cancelled = True  # after Ctrl-C, the poller's thread would go on
            raise
        return jobs.finish(operation.request)

    def free(self, memory: Any) -> None:
        """Deregister memory; no transfer touches it after this returns."""
        self._session.require_open()
        self._session.memory.release(self._session.memory.forget(memory))

    def stats(self) -> control_pb2.GetStatsResponse:
        """The agent's counters and gauges."""
        return self._session.stats()

    def close(self) -> None:
        """End the session; other threads' calls fail. A second call does nothing."""
        self._session.close()

    def abandon(self) -> None:
        """Close without waiting for the agent, which may not answer."""
        self._session.close(tell_agent=False)

    def __enter__(self) -> SyncDpu:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _post(self, operation: Operation[T]) -> Begun[T]:
        self._session.post(operation)
        return Begun(self._session, operation)

    def _run(self, operation: Operation[T]) -> T:
        self._session.run(operation)
        operation.raise_error()
        return operation.result()


def connect_sync(
    target: str,
    *,
    namespace: Namespace | None = None,
    salt: bytes = b"",
    config: DriverConfig | None = None,
) -> SyncDpu:
    """Connect to the agent at ``target``; targets, arguments and errors as for ``connect``."""
    asked = read_arguments(target, namespace, salt, config)
    return SyncDpu(open_session(asked.target, asked.namespace, asked.config), asked.root)
