"""Drives a node on an asyncio loop: its datagrams, its timer and its TCP connections.

Invariants:
- A noted due time has a timer, since ``flush`` sets a new one only for an earlier time.
- An address with a pool of idle connections has 1 to ``_MOST_IDLE`` of them.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, cast

from dpu_agent.base.environment import Environment
from dpu_agent.base.rate_limiter import RateLimiter
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import NEVER, SECOND
from dpu_agent.cluster.protocol.membership.requests import MemberRequest
from dpu_agent.cluster.protocol.membership.roster import ALIVE, Rumor
from dpu_agent.cluster.protocol.node import Node, Way
from dpu_agent.cluster.protocol.stamps import ClockSkewError
from dpu_agent.cluster.transport.sockets import (
    PEER_ERRORS,
    Channel,
    Secure,
    Sockets,
    addresses_of,
    reason_of,
)
from dpu_agent.cluster.transport.troubles import (
    ADDRESS_SHARED,
    CLOCK_REFUSED,
    REFUSED,
    RELEASE_REFUSED,
    Troubles,
)
from kvlane.base.settings.config import parse_endpoint
from kvlane.capsule import KeyArray
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import (
    ConfigError,
    PermissionDeniedError,
    ProtocolError,
    VersionMismatchError,
    cause_in,
)

TCP_TIMEOUT_S = 10.0
_BURST_DATAGRAMS = 64
_LARGEST_DATAGRAM_BYTES = 65536
_WARN_EVERY_S = 30.0
_PINGS = 10
_UNREACHABLE_S = 30.0
_TOLD_AT_ONCE, _TELLING_S = 16, 2.0
_IDLE_S, _MOST_IDLE = TCP_TIMEOUT_S / 2, 8
"""A connection is used again within this time; each member gets so many idle ones at most."""
_CALLER_LASTS_S = 15.0
"""The trouble with an agent that calls this one ends when it has not called for so long."""
_REPEATABLE = ("offer", "remove", "data_keys")
"""The packets that may come by ``ask_again``."""
_MISMATCHES: dict[type, str] = {
    ClockSkewError: CLOCK_REFUSED,
    VersionMismatchError: RELEASE_REFUSED,
}
_log = logging.getLogger(__name__)
_parsed = functools.lru_cache(maxsize=4096)(parse_endpoint)

Handler = Callable[[Packet, Channel], Awaitable[None]]
TakeData = Callable[[asyncio.StreamWriter], Awaitable[bool]]
"""Sees each accepted connection first, and returns whether it has taken it."""
ContactWatcher = Callable[[str, Packet | None], None]


class Edge:
    """Everything here runs on the loop. ``flush`` follows each call of the node."""

    def __init__(
        self,
        node: Node,
        *,
        sockets: Sockets,
        transfer: Callable[[MemberRequest], Awaitable[Packet]],
        secure: Secure | None,
        take_data: TakeData | None,
        environment: Environment,
    ) -> None:
        self._take_data = take_data
        self._secure = secure
        self.now_ns, self.now_s = environment.now_ns, environment.now_s
        self.random = environment.random
        self.node = node
        self._sockets, self._transfer = sockets, transfer
        self._loop = asyncio.get_running_loop()
        self._handlers: dict[str | None, Handler] = {"push_pull": self._on_push_pull}
        """The servers of TCP connections, by the kind of their first packet."""
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = NEVER
        self._tasks: set[asyncio.Task[Any]] = set()
        self._transfers: dict[int, asyncio.Task[None]] = {}
        self._warn_at_s: dict[str, float] = {}
        self._server: asyncio.Server | None = None
        self._unreachable_until_s: dict[str, float] = {}
        self._pings: dict[int, asyncio.Event] = {}
        self._idle: dict[str, dict[Channel, asyncio.TimerHandle]] = {}
        self._before_flush: list[Callable[[], None]] = []
        self.troubles = Troubles(self.now_s)
        self._limiter = RateLimiter(self._loop.time())
        self._contact_watchers: list[ContactWatcher] = []

    def _assert_invariants(self, address: str = "") -> None:
        if self._timer_at != NEVER:
            assert self._timer is not None
        if address in self._idle:
            assert 1 <= len(self._idle[address]) <= _MOST_IDLE

    @property
    def call_timeout_s(self) -> float:
        """The time that one transfer may take."""
        return self.node.settings.call_timeout_ms / 1000

    async def start(self) -> None:
        """Listen, and begin to gossip."""
        self._server = await asyncio.start_server(self._accept, sock=self._sockets.tcp)
        self._loop.add_reader(self._sockets.udp, self._read)
        self.flush()

    async def stop(self) -> None:
        """Leave the cluster, and end all tasks."""
        self.node.membership.leave(self.now_ns(), for_good=self.node.journal.has_left)
        self.flush()
        for address, channels in list(self._idle.items()):
            for channel in list(channels):
                self._wake(address, channel).close()
        server, self._server = self._server, None
        if server is not None:
            server.close()
            self._loop.remove_reader(self._sockets.udp)
        # A task that ends may spawn another.
        while tasks := [task for task in self._tasks if task.cancel()]:
            await asyncio.wait(tasks, timeout=0.1)

    def spawn(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Run work until it ends or the edge stops."""
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._end_task)
        return task

    def _end_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None:
            _log.error("a task of the cluster has failed", exc_info=task.exception())

    @contextlib.asynccontextmanager
    async def paced(self, nbytes: int) -> AsyncIterator[None]:
        """Send bytes inside, and then rest. All senders share ``handover_bytes_per_s``."""
        rate = self.node.settings.handover_bytes_per_s
        paid_s = self._limiter.charge(nbytes, rate, self._loop.time())
        yield
        if nbytes:
            await asyncio.sleep(paid_s - self._loop.time())

    def warn(self, message: str, *arguments: object) -> None:
        """Log a warning, each kind at most twice a minute."""
        if self._loop.time() >= self._warn_at_s.get(message, 0):
            self._warn_at_s[message] = self._loop.time() + _WARN_EVERY_S
            _log.warning(message, *arguments)

    def serve(self, kind: str, handler: Handler) -> None:
        """Have a handler serve the TCP connections whose first packet is of a kind."""
        assert kind not in self._handlers
        self._handlers[kind] = handler

    def watch_contacts(self, watcher: ContactWatcher) -> None:
        """Tell a function of each ``note_contact``."""
        self._contact_watchers.append(watcher)

    def note_contact(self, address: str, answer: Packet | None) -> None:
        """Note the answer of an exchange, or None for a failed exchange or transfer."""
        for watcher in self._contact_watchers:
            watcher(address, answer)

    def call_before_flush(self, call: Callable[[], None]) -> None:
        """Have each ``flush`` begin with a call."""
        self._before_flush.append(call)

    def flush(self) -> None:
        """Send what the node has queued, and set its timer."""
        node, now = self.node, self.now_ns()
        if self._server is None:
            return
        for call in self._before_flush:
            call()
        for address, datagram in node.take_datagrams(now):
            with contextlib.suppress(OSError, ConfigError):  # the protocol repairs a loss
                self._sockets.udp.sendto(datagram, _parsed(address))
        while node.mail.exchanges:
            self.spawn(self.exchange(node.mail.exchanges.pop()))
        while node.requests.transfers:
            request = node.requests.transfers.pop(0)
            self._transfers[request.packet.number] = self.spawn(self._settle(request))
        while node.requests.abandoned:
            if transfer := self._transfers.pop(node.requests.abandoned.pop(), None):
                transfer.cancel()
        if (due_at := node.due_at()) < self._timer_at:
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due_at
            self._timer = self._loop.call_later(max(due_at - now, 0) / SECOND, self._tick)
        self._assert_invariants()

    async def search(
        self, way: Way, keys: KeyArray, owner: int = 0, deadline: int = NEVER, block_bytes: int = 0
    ) -> Search:
        """Ask other members about keys, as ``Node.search`` does."""
        ended: asyncio.Queue[Search] = asyncio.Queue()
        self.node.search(way, keys, owner, ended.put_nowait, self.now_ns(), deadline, block_bytes)
        self.flush()
        return await ended.get()

    async def connect(self, address: str) -> Channel:
        """Connect to a member, with TLS if that is on."""
        channel = await Channel.connect(self.node.mail, address, self._secure)
        self._unreachable_until_s.pop(address, None)
        return channel

    async def probe(self, address: str) -> bool:
        """Return whether a member answers over TCP, and else note it as unreachable."""
        if not (answers := await self.exchange(address)):
            self.note_unreachable(address)
        return answers

    def note_unreachable(self, address: str) -> None:
        """Have calls pass a member over for a while, or until it takes a connection."""
        now_s, noted = self.now_s(), self._unreachable_until_s.items()
        self._unreachable_until_s = {each: until_s for each, until_s in noted if until_s > now_s}
        self._unreachable_until_s[address] = now_s + _UNREACHABLE_S

    def is_unreachable(self, address: str) -> bool:
        """Return whether a member is alive for the others, but lately not reached from here."""
        if (until_s := self._unreachable_until_s.get(address)) is None or until_s < self.now_s():
            return False
        member = self.node.roster.members.get(address)
        return member is not None and member.state == ALIVE

    async def ask(self, address: str, packet: Packet) -> Packet:
        """Send one packet over a new connection, and wait for the answer without a limit."""
        with contextlib.closing(await self.connect(address)) as channel:
            channel.send(packet)
            return await channel.receive()

    async def ask_again(self, address: str, packet: Packet) -> Packet:
        """Do as ``ask``, but over a connection that has just served, if there is one.

        The packet may arrive twice, since the other end may have closed that connection.
        """
        while True:
            idle = next(reversed(self._idle.get(address, {})), None)
            channel = self._wake(address, idle) if idle else await self.connect(address)
            with contextlib.ExitStack() as undo:
                undo.callback(channel.close)
                try:
                    channel.send(packet)
                    answer = await channel.receive()
                except PEER_ERRORS:
                    if idle:
                        continue
                    raise
                if len(channels := self._idle.setdefault(address, {})) < _MOST_IDLE:
                    undo.pop_all()
                    channels[channel] = self._loop.call_later(
                        _IDLE_S, self._end_idle, address, channel
                    )
                self._assert_invariants(address)
                return answer

    def _wake(self, address: str, channel: Channel) -> Channel:
        self._idle[address].pop(channel).cancel()
        if not self._idle[address]:
            del self._idle[address]
        self._assert_invariants(address)
        return channel

    def _end_idle(self, address: str, channel: Channel) -> None:
        self._wake(address, channel).close()

    async def meet(self, packet: Packet) -> Rumor | None:
        """Return a packet's sender, after an exchange with it if it is not known as present."""
        if packet.boot not in self.node.roster.by_boot:
            await self.exchange(packet.sender)
        return self.node.roster.by_boot.get(packet.boot)

    async def resolve(self, name: str) -> str:
        """Return any one address of a name.

        The member's own comes last, or one that is cut off would take itself for the only seed.
        """
        found = await addresses_of(name, self.node.mail.address)
        self.node.seeds.note_addresses(name, found)
        if len(found) == 1:
            return found[0]
        return self.random.choice([each for each in found if each != self.node.mail.address])

    async def exchange(self, address: str) -> bool:
        """Exchange all members with an agent, by address or name; False if it does not answer."""
        called, ours = address, self.node.all_members()

        async def ask() -> Packet:
            nonlocal called
            called = await self.resolve(address)
            return await self.ask(called, ours)

        try:
            answer = await asyncio.wait_for(ask(), TCP_TIMEOUT_S)
        except PEER_ERRORS as error:
            self.note_contact(address, None)
            if isinstance(error, ConnectionRefusedError):
                self.node.note_refusal(called, self.now_ns())
                self.flush()
            if not (self._note_mismatch(error) or self.node.roster.peers):
                self.warn(
                    "no node answers at %s (%s); check cluster.seeds and cluster.key_file, "
                    "the cluster's name, and that all nodes or none have TLS",
                    address,
                    reason_of(error),
                )
            return False
        self.note_contact(address, answer)
        if self.is_twin(answer):
            return False
        if answer.boot == self.node.mail.boot:
            self.node.seeds.note_own_name(called)
        self.node.seeds.unmet.discard(called)  # its member may advertise another address
        self.node.merge(answer, self.now_ns())
        self.flush()
        return True

    async def tell_peers(self) -> None:
        """Have the members of a small cluster know of a change here, sooner than by gossip."""
        await self.call_peers(lambda peer: self.exchange(peer.address))

    async def call_peers(self, call: Callable[[Rumor], Coroutine[Any, Any, object]]) -> None:
        """Call the members of a small cluster at once, and wait a moment for the calls' ends."""
        self.flush()
        roster = self.node.roster
        if peers := [roster.members[address] for address in roster.peers[:_TOLD_AT_ONCE]]:
            await asyncio.wait([self.spawn(call(each)) for each in peers], timeout=_TELLING_S)

    async def learn_members(self) -> None:
        """Exchange all members with the peers, if only their gossip has told of them so far."""
        if not self.node.has_exchanged:
            await self.tell_peers()

    async def ping(self, address: str, timeout_s: float) -> bool:
        """Whether the largest datagrams pass to a numeric address, and an answer comes back.

        It asks for no keys: a ping's answer has rumors, which would join members that refuse TCP.
        """
        number = self.node.mail.new_number()
        answered = self._pings[number] = asyncio.Event()
        try:
            for _ in range(_PINGS):
                self.node.mail.send(
                    address, self.node.mail.filled(Packet(holds=b"", number=number))
                )
                self.flush()
                with contextlib.suppress(asyncio.TimeoutError):
                    return await asyncio.wait_for(answered.wait(), timeout_s / _PINGS)
            return False
        finally:
            del self._pings[number]

    def is_twin(self, packet: Packet) -> bool:
        """Whether a packet is from another agent that has this member's address."""
        return packet.sender == self.node.mail.address and packet.boot != self.node.mail.boot

    def note_twin(self, who: str, lasts_s: float = _CALLER_LASTS_S) -> None:
        """Record that another agent has this member's address."""
        cause = f"{who} also advertises {self.node.mail.address}"
        self.troubles.note(ADDRESS_SHARED, who, cause, lasts_s)

    def _tick(self) -> None:
        self._timer_at = NEVER
        if self._server is not None:
            try:
                self.node.tick(self.now_ns())
            finally:
                self.flush()

    def _read(self) -> None:
        for _ in range(_BURST_DATAGRAMS):
            try:
                datagram, sender = self._sockets.udp.recvfrom(_LARGEST_DATAGRAM_BYTES)
            except OSError:
                break
            try:
                packet = self.node.receive(datagram, self.now_ns())
            except ProtocolError as error:
                self._refuse(sender, error)
            else:
                if self._pings and packet.number in self._pings and packet.HasField("found"):
                    self._pings[packet.number].set()
        self.flush()

    def _refuse(self, sender: Any, error: ProtocolError) -> None:
        self.node.mail.counts["refused_messages_total"] += 1
        self.warn("a message from %s is refused: %s", sender, error)
        self._note_stranger(sender, error)

    def _note_mismatch(self, error: BaseException) -> bool:
        """Record an error that is due to a member's clock or release; return whether it is one."""
        if name := _MISMATCHES.get(type(error)):
            self.troubles.note(name, "", cause_in(error), _CALLER_LASTS_S)
        return bool(name)

    def _note_stranger(self, sender: Any, error: Exception) -> None:
        """A member that is alone and refuses its callers may be the one with the wrong files."""
        if not self._note_mismatch(error) and sender and not self.node.roster.peers:
            cause = f"this node is alone, and refuses {sender[0]} ({reason_of(error)})"
            self.troubles.note(REFUSED, "", cause, _CALLER_LASTS_S)

    async def _settle(self, request: MemberRequest) -> None:
        answer = None
        try:
            answer = await asyncio.wait_for(self._transfer(request), self.call_timeout_s)
        except PEER_ERRORS as error:
            self.note_contact(request.peer.address, None)
            self.warn(
                "%s has failed a transfer (%r), which costs hits", request.peer.address, error
            )
        self._transfers.pop(request.packet.number, None)
        self.node.requests.settle(request.packet.number, answer, self.now_ns())
        self.flush()

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._secure is None and self._take_data is None:
            self._start_serving(reader, writer)
        else:
            self.spawn(self._sort(reader, writer))

    async def _sort(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Give a connection unread to the data path, to TLS or to a handler."""
        transport = cast(asyncio.Transport, writer.transport)
        # This runs before the first read.
        transport.pause_reading()
        with contextlib.ExitStack() as undo, contextlib.suppress(*PEER_ERRORS):
            undo.callback(transport.abort)
            if self._take_data is not None and await self._take_data(writer):
                return
            if self._secure is None:
                transport.resume_reading()
                self._start_serving(reader, writer)
            else:
                await self._shake_hands(self._secure, writer)
            undo.pop_all()

    async def _shake_hands(self, secure: Secure, writer: asyncio.StreamWriter) -> None:
        sender = writer.get_extra_info("peername")
        try:
            self._start_serving(*await secure(writer, True))
        except PEER_ERRORS as error:
            self.warn("the TLS connection from %s is refused: %s", sender, reason_of(error))
            if isinstance(error, ssl.SSLError | PermissionDeniedError):  # not a probe of the port
                self._note_stranger(sender, error)

    def _start_serving(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        channel = Channel(self.node.mail, reader, writer)
        serving = self.spawn(self._serve(channel, writer.get_extra_info("peername")))
        serving.add_done_callback(lambda _: channel.close())

    async def _serve(self, channel: Channel, sender: Any) -> None:
        try:
            packet = await asyncio.wait_for(channel.receive(), TCP_TIMEOUT_S)
            if self.is_twin(packet):
                self.note_twin(f"an agent that calls from {sender[0] if sender else 'elsewhere'}")
            handler = self._handlers.get(packet.WhichOneof("body"))
            while handler is not None and packet.receiver in (0, self.node.mail.boot):
                await handler(packet, channel)
                # The other side closes first, when it has the whole answer, or asks again.
                packet = await asyncio.wait_for(channel.receive(), TCP_TIMEOUT_S)
                kind = packet.WhichOneof("body")
                handler = self._handlers.get(kind) if kind in _REPEATABLE else None
        except ProtocolError as error:
            self._refuse(sender, error)
        except PEER_ERRORS as error:
            _log.debug("the connection from %s has ended: %r", sender, error)

    async def _on_push_pull(self, packet: Packet, channel: Channel) -> None:
        if not self.is_twin(packet):
            self.node.merge(packet, self.now_ns())
        channel.send(self.node.all_members())
        self.flush()
