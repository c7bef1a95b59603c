"""Makes a cluster's clears one: members share their record, and pass the tasks of a clear on.

Each member gossips the digest of its record, and merges that of any member with another digest.
The record names the members that have missed a clear, so they run it when they return.

A passed task lasts as long as its connection. Both ends speak in turn, so each notices the other's
silence, and no pause outlasts the command that has asked for it.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import ExitStack, closing, suppress
from hashlib import blake2b

from dpu_agent.cluster.absent_nodes import AbsentNodes
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel, reason_of
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.generations import ALL, Record
from dpu_agent.security.guard import OK
from dpu_agent.segments.requests import Advance
from dpu_agent.upkeep.clearing.feature import Clearing, requests_to_repeat
from dpu_agent.upkeep.clearing.fence import end_engines
from dpu_agent.upkeep.clearing.missed_clears import Gap, name_of
from dpu_agent.upkeep.clearing.scope import Taken, joined, parse_removal
from kvlane.cluster.v1.gossip_pb2 import ClearRecord, Packet, PassedTask
from kvlane.control.status import class_name_of, error_named
from kvlane.control.v1.durability_pb2 import RunTaskRequest, RunTaskResponse, TaskOutcome
from kvlane.errors import AgentUnreachableError, CapacityError, KvlaneError

_ROUND_S, _FIRST_ROUND_S = 0.25, 2.0
_TELL_EVERY_S = 0.05
_LONGEST_SILENCE_S = 30.0
_FIRST_RETRY_S, _LONGEST_RETRY_S = 1.0, 600.0
_REPEATER = "missed clear"
"""The identity of a repeated clear in the audit log."""
_log = logging.getLogger(__name__)


def _digest_of(record: Record) -> int:
    text = repr((record.start_ms, sorted(record.by_name.items()), sorted(record.removals.items())))
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little") or 1


class SharedRecord:
    """Lives on the agent's loop. Engines wait for its first round, or they might miss a clear."""

    def __init__(self, parts: AgentParts, edge: Edge, absent: AbsentNodes) -> None:
        self._absent = absent
        self._agent, self._generations, self._edge = parts.agent, parts.agent.generations, edge
        self._roster, self._missed = edge.node.roster, parts.feature(Clearing).missed
        self._announced: tuple[Record, Gap, int] | None = None
        self._merged: set[int] = set()
        """The digests of other members' present records that this one contains."""
        self._unshared = ExitStack()
        self._unshared.enter_context(self._generations.closed([ALL]))
        edge.serve("clears", self._on_question)
        self._announce()

    async def start(self) -> None:
        """Learn the clears of the members that have answered the join, and admit engines."""
        with self._unshared:
            await self._brief_round()

    async def keep_sharing(self) -> None:
        """Follow the other members, for ever."""
        while True:
            await self._round()
            await self._missed.repeat(will_serve=not self._roster.me.member.withholds)
            if not self._roster.me.member.withholds:
                await self._missed.repeat_for(self._roster.me.identity, is_serving=True)
            await asyncio.sleep(_ROUND_S)

    async def catch_up(self) -> None:
        """Learn the running members' clears, after a restore all, and repeat the missed ones."""
        await self._brief_round()
        while self._missed.are_awaited and not await self._round():
            await asyncio.sleep(_ROUND_S)
        await self._missed.repeat(will_serve=True)
        await self._missed.repeat_for(self._roster.me.identity, is_serving=False)
        self._announce()

    async def _brief_round(self) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.shield(self._edge.spawn(self._round())), _FIRST_ROUND_S)

    def _announce(self) -> None:
        record, missed = self._generations.record, self._missed
        if (state := (record, missed.gap, len(missed.run_here))) != self._announced:
            self._announced = state
            self._absent.follow_record()
            self._roster.announce(
                self._edge.now_ns(),
                clears_digest=_digest_of(record),
                repeated_ms=missed.repeated_ms(self._roster.me.identity),
            )
            self._edge.flush()

    async def _round(self) -> bool:
        """Return whether all members that were asked have told their records."""
        self._announce()
        roster = self._roster
        peers = self._edge.random.sample(list(roster.peers), len(roster.peers))
        tellers = {roster.members[each].member.clears_digest: each for each in peers}
        self._merged &= tellers.keys()
        unknown = tellers.keys() - self._merged - {0, roster.me.member.clears_digest}
        await asyncio.gather(*(self._learn(digest, tellers[digest]) for digest in unknown))
        self._announce()
        return unknown <= self._merged

    async def _learn(self, digest: int, address: str) -> None:
        try:
            asked = self._edge.ask(address, Packet(clears=ClearRecord()))
            told = (await asyncio.wait_for(asked, TCP_TIMEOUT_S)).clears
        except PEER_ERRORS as error:
            self._edge.warn("%s does not tell its clears (%s)", address, reason_of(error))
            return
        record = Record(told.start_ms, dict(told.generations), dict(told.removals))
        risen = await asyncio.to_thread(self._generations.learn, record)
        self._absent.follow_record()
        await end_engines(self._agent, risen)
        self._merged.add(digest)

    async def _on_question(self, _packet: Packet, channel: Channel) -> None:
        start_ms, by_name, removals = self._generations.record
        told = ClearRecord(start_ms=start_ms, generations=by_name, removals=removals)
        channel.send(Packet(clears=told))


class PassedTasks:
    """Runs tasks at other members and for them. The cluster's key vouches for the administrator."""

    def __init__(self, parts: AgentParts, edge: Edge) -> None:
        self._parts, self._edge, self._clearing = parts, edge, parts.feature(Clearing)
        self._obstacle = ""
        edge.serve("task", self._on_task)

    def causes(self) -> dict[str, str]:
        """Return the condition of an owed clear."""
        if not (owed := self._clearing.missed.gap.owed):
            return {}
        first, *more = joined(map(parse_removal, owed))
        cause = f"the {name_of(first)} has not run on all nodes"
        cause += f" (nor have {len(more)} others)" * bool(more)
        return {"clear_unfinished": cause + self._obstacle}

    async def keep_repeating(self) -> None:
        """Run the owed clears on all nodes, for ever. Each run costs their scope its cache."""
        missed, retry_s = self._clearing.missed, _FIRST_RETRY_S
        awaited: dict[Taken, set[str]] = {}
        """The nodes of 0.4.0 when all others ran a clear, which waits for the upgrade of one."""
        while True:
            await asyncio.sleep(_ROUND_S)
            for taken in joined(map(parse_removal, missed.gap.owed)):
                earlier = self._earlier()
                if taken in awaited and awaited[taken] <= earlier:
                    continue
                try:
                    await self._repeat(taken)
                except KvlaneError as error:
                    self._obstacle = f", and is tried again: {error.cause}"
                    _log.warning("%s is tried again: %s", name_of(taken), error.cause)
                    await asyncio.sleep(retry_s)
                    retry_s = min(2 * retry_s, _LONGEST_RETRY_S)
                    continue
                retry_s, self._obstacle = _FIRST_RETRY_S, ""
                if earlier := earlier | self._earlier():
                    awaited[taken] = earlier
                    self._obstacle = f", and waits for the upgrade of {min(earlier)}"
                else:
                    await missed.settle(taken)
                    _log.info("%s has ended on all running nodes", name_of(taken))

    def _earlier(self) -> set[str]:
        """Return the running nodes of 0.4.0, which take no passed task."""
        running = self._edge.node.roster.by_boot.values()
        return {each.address for each in running if not each.member.clears_digest}

    async def _repeat(self, taken: Taken) -> None:
        """Pause and clear the running nodes. One that fails raises after the others are done."""
        roster, failures = self._edge.node.roster, list[KvlaneError]()
        pause, removal = requests_to_repeat(taken, self._parts.environment.wall_ms())
        boots, pauses = set(roster.by_boot), dict[str, asyncio.Task[TaskOutcome]]()
        try:
            # Rivals pause in the same order, so one of them gets all nodes.
            for address in sorted({e.address for e in roster.by_boot.values()} - self._earlier()):
                try:
                    pauses[address] = await self._paused(_at(address, pause))
                except CapacityError:
                    raise
                except KvlaneError as error:
                    failures.append(_of_node(address, error))
            for address, pausing in pauses.items():
                try:
                    await self._follow(_at(address, removal), _REPEATER, lambda *_: None)
                    if address == roster.me.address:
                        self._clearing.missed.run_here.update(taken.texts())
                    await pausing
                except KvlaneError as error:
                    failures.append(_of_node(address, error))
        finally:
            for pausing in pauses.values():
                pausing.cancel()
            await asyncio.gather(*pauses.values(), return_exceptions=True)
        if failures:
            raise failures[0]
        if roster.by_boot.keys() - boots:
            raise AgentUnreachableError("a node has joined, and may have been handed blocks")

    async def _paused(self, request: RunTaskRequest) -> asyncio.Task[TaskOutcome]:
        """Return a pause once it is in force."""
        has_news = asyncio.Event()

        def note_progress(done_bytes: int, _total_bytes: int) -> None:
            if done_bytes:
                has_news.set()

        pausing = asyncio.create_task(self._follow(request, _REPEATER, note_progress))
        pausing.add_done_callback(lambda _: has_news.set())
        try:
            await has_news.wait()
        except asyncio.CancelledError:
            pausing.cancel()
            raise
        if pausing.done():
            pausing.result()
        return pausing

    def run_there(self, request: RunTaskRequest, identity: str, advance: Advance) -> TaskOutcome:
        """See ``OtherNodes``."""
        return self._parts.on_loop(self._follow(request, identity, advance))

    async def _follow(
        self, request: RunTaskRequest, identity: str, advance: Advance
    ) -> TaskOutcome:
        if (node := self._edge.node.roster.members.get(request.node)) is None:
            raise AgentUnreachableError(f"node {request.node!r} is unknown; see `kvlane cluster`")
        packet = Packet(task=PassedTask(request=request, identity=identity), receiver=node.boot)
        try:
            channel = await asyncio.wait_for(self._edge.connect(node.address), TCP_TIMEOUT_S)
        except PEER_ERRORS as error:
            raise _unreachable(error) from None
        with closing(channel):
            while True:
                try:
                    told = await _exchange(channel, packet)
                except PEER_ERRORS as error:
                    raise _unreachable(error) from None
                if told.error_class:
                    raise error_named(told.error_class, told.error)
                advance(told.response.progress.done_bytes, told.response.progress.total_bytes)
                if told.response.HasField("outcome"):
                    return told.response.outcome
                packet = Packet(task=PassedTask())

    async def _on_task(self, packet: Packet, channel: Channel) -> None:
        request, guard = packet.task.request, self._parts.agent.guard
        target = " ".join(filter(None, (request.task, request.tenant, *request.namespaces)))
        guard.note("calls", packet.task.identity, "RunTask", target, OK, packet.sender)
        try:
            task = self._clearing.start_here(request)
            try:
                while not (await asyncio.wait([task.ended], timeout=_TELL_EVERY_S))[0]:
                    told = PassedTask(response=RunTaskResponse(progress=task.progress))
                    await _exchange(channel, Packet(task=told))
            finally:
                task.stop()
            outcome = task.ended.result()
            last = PassedTask(response=RunTaskResponse(progress=task.progress, outcome=outcome))
        except KvlaneError as error:
            last = PassedTask(error_class=class_name_of(error), error=str(error))
        channel.send(Packet(task=last))


def _at(address: str, request: RunTaskRequest) -> RunTaskRequest:
    (passed := RunTaskRequest(node=address)).MergeFrom(request)
    return passed


def _of_node(address: str, error: KvlaneError) -> KvlaneError:
    return AgentUnreachableError(f"at node {address}, {error}")


async def _exchange(channel: Channel, packet: Packet) -> PassedTask:
    channel.send(packet)
    return (await asyncio.wait_for(channel.receive(), _LONGEST_SILENCE_S)).task


def _unreachable(error: BaseException) -> AgentUnreachableError:
    return AgentUnreachableError(f"it does not answer ({reason_of(error)}); see `kvlane cluster`")
