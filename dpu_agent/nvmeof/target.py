"""The target as a part of an agent: its checks at the start, its lanes and its sessions."""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import Any

from dpu_agent.base.interface import Applicant, OpenedSession
from dpu_agent.config.nvmeof import CMX, NvmeofConfig
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.set_up import SetUpThreads
from dpu_agent.data.worker import WorkerDeadError
from dpu_agent.nvmeof.authentication import ChapKey, parse_keys
from dpu_agent.nvmeof.bridge import Bridges
from dpu_agent.nvmeof.limits import MAX_CMX_VALUE_BYTES, MAX_VALUE_BYTES
from dpu_agent.nvmeof.link import Links
from dpu_agent.nvmeof.namespace_values import AgentFacts, Values
from dpu_agent.nvmeof.ports import Ports
from dpu_agent.nvmeof.sessions import ALL_BUFFERS, BridgeSession, Sessions
from dpu_agent.nvmeof.subsystem import Subsystem
from dpu_agent.nvmeof.tasks import Promise
from dpu_agent.nvmeof.values.feature import NvmeValues
from kvlane.base.system.peers import Peer
from kvlane.base.text.saved_files import UnreadableFileError, read_text
from kvlane.codecs.steps import QUANTISE, parse_pipeline
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace
from kvlane.transport.verbs.protocols import QpEndpoint


def read_chap_keys(config: NvmeofConfig) -> dict[str, ChapKey]:
    """Read ``keys_file``, if there is one, or raise ``ConfigError``."""
    where = f"nvmeof.keys_file {config.keys_file}"
    try:
        return parse_keys(read_text(Path(config.keys_file)), where) if config.keys_file else {}
    except (OSError, UnreadableFileError) as error:
        cause = getattr(error, "strerror", None) or error
        raise ConfigError(f"{where} cannot be read ({cause}); name a file of keys") from error


class NvmeTarget:
    """Create, start and close it on the agent's loop. It is the first lane's ``AgentSide``."""

    def __init__(self, parts: AgentParts) -> None:
        """Listen, and give the agent the lanes; or raise ``ConfigError``."""
        config, agent = parts.config(), parts.agent
        settings, top = config.nvmeof, parts.tiers.ports[0]
        self._random = parts.environment.random
        self._set_up = SetUpThreads()
        self._values = parts.feature(NvmeValues)
        self._agent, self._loop = agent, asyncio.get_running_loop()
        for name in settings.served():
            pipeline = parts.offload.pipeline_for(Namespace(name=name), "", agent.max_block_bytes)
            if QUANTISE in parse_pipeline(pipeline.text):
                raise ConfigError(
                    f"the NVMe namespace {name} has the lossy pipeline {pipeline.text}, and its "
                    f"values may be any bytes; give it a pipeline without that step"
                )
        most = MAX_CMX_VALUE_BYTES if settings.profile == CMX else MAX_VALUE_BYTES
        facts = AgentFacts(
            top.stores[-1].shape.capacity_bytes,
            min(most, agent.max_block_bytes),
            has_files=top.cold is not None,
            refusals_address=parts.files.persistent_room.refusals.ctypes.data if parts.files else 0,
        )
        self._subsystem = Subsystem(settings, facts, read_chap_keys(settings), self)
        self._bridges = bridges = Bridges(top.pool.arena, parts.tiers.workers, settings, facts)
        self._sessions, self._is_started = Sessions(bridges), False
        try:
            self._ports = Ports(Links(self._subsystem, bridges), settings.ports(), config.device)
        except BaseException:
            bridges.close()
            raise
        bridges.record.step = bridges.callbacks.add(self._step)
        lanes = [agent.add_lane(bridge, top) for bridge in bridges.each]
        for bridge, lane in zip(bridges.each, lanes, strict=True):
            bridge.poller.register(lane.worker.wake_fd, select.EPOLLIN)
        self._lane = lanes[0]
        agent.nic_ports.add(self._ports.device)

    def start(self) -> tuple[str, ...]:
        """Serve hosts from now on; return the addresses, as bound."""
        if (shared := self._values.member) is not None:
            for values in self._subsystem.namespaces.values():
                values.share(shared)
        self._is_started = True
        self._ports.start()
        return tuple(map(str, self._subsystem.ports))

    def close(self) -> None:
        """Close the ports, after the agent's stop."""
        self._ports.end_connections()
        self._set_up.join()
        self._ports.close()
        self._bridges.close()

    def _step(self, now: int, *_unused: int) -> int:
        return int(self._is_started and self._ports.step(now))

    def figures(self) -> dict[str, int]:
        """Return gauges and counters; any thread may call."""
        gauges = {
            "nvmeof_controllers": len(self._subsystem.controllers),
            "nvmeof_connections": self._ports.connection_count,
            "nvmeof_failed_commands": sum(
                bridge.record.failed_commands for bridge in self._bridges.each
            ),
            "nvmeof_authenticates": int(bool(self._subsystem.keys)),
        }
        return gauges | dict(self._subsystem.counts)

    def is_draining(self) -> bool:
        """Return whether new hosts are refused."""
        return self._agent.is_draining()

    def random_bytes(self, count: int) -> bytes:
        """Return bytes that no host can foresee."""
        return self._random.randbytes(count)

    async def open_session(
        self, host: str, values: Values, on_end: Callable[[], None]
    ) -> BridgeSession:
        """Open a session in the target's lanes."""
        session = self._sessions.prepare()
        try:
            opened = await self.on_loop(self._open(host, values.name, session.peer))
        finally:
            self._sessions.end_opening(session)
        self._sessions.watch(session, on_end)
        session.begin(opened.session_id, opened.queue_depth, values)
        return session

    async def _open(self, host: str, namespace: str, peer: QpEndpoint) -> OpenedSession:
        agent, who = self._agent, Applicant(host, namespace, is_nvme_host=True)
        facts = Namespace(name=namespace), peer, [ALL_BUFFERS], agent.max_queue_depth
        return await agent.open_session(host, *facts, applicant=who)

    def close_session(self, session: BridgeSession) -> None:
        """Close a session that has no capsule in flight."""
        if session.is_open:
            self.on_loop(self._agent.close_session(session.id, "closed by the NVMe host"))

    def list_keys(self, values: Values, first: bytes, most: int) -> Promise[list[bytes]]:
        """List keys on the agent's loop."""
        is_persistent = values.config.persistent
        return self.on_loop(
            self._values.page(values.keys, first, most, is_persistent=is_persistent)
        )

    def admit(self, peer: Peer) -> None:
        """Raise ``PermissionDeniedError`` unless the agent trusts a peer."""
        self._agent.guard.trust.admit(peer, "nvmeof.listen")

    def note_refusal(self, host: str, reason: str) -> None:
        """Audit a refused host, and name it in a condition."""
        self._agent.guard.refused_sessions.note(f"the NVMe host {host!r}", f"({reason})")
        self._agent.guard.note("refused_calls", host, "NvmeConnect", reason, "permission_denied")

    def on_loop[T](self, work: Coroutine[Any, Any, T]) -> Promise[T]:
        """Run work on the agent's loop, for a task of the first lane."""
        return self._promise_of(asyncio.run_coroutine_threadsafe(work, self._loop))

    def set_up[T](self, make: Callable[[], T]) -> Promise[T]:
        """Make a slow call of the NIC in another thread, for a task of the first lane."""
        return self._promise_of(self._set_up.start(make))

    def _promise_of[T](self, started: Future[T]) -> Promise[T]:
        pending: Promise[Any] = Promise()

        def hand_over(future: Future[T]) -> None:
            if future.cancelled():
                return
            error: Any = future.exception()
            with suppress(WorkerDeadError):
                self._lane.worker.call(lambda: pending.give(error or future.result(), error))

        started.add_done_callback(hand_over)
        return pending
