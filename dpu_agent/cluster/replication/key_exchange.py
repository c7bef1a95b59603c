"""Brings each member's key directory the wrapped data keys and the destructions of all others.

A member only asks, and merges the key files of the answer into its own. In each round it sends one
peer the digests of its files. It also asks at once for a key that a frame names, so a block that is
faster than its key waits for it.

Invariants:
- No member takes a key that it cannot unwrap, and none forgets a destruction.
- At most ``_MOST_REFUSED`` keys are noted as asked for in vain.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import batched

from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from dpu_agent.cluster.transport.troubles import KEYS_MISSING
from dpu_agent.core.feature import AgentParts
from dpu_agent.offload.frames import KEY_ID_BYTES
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.key_index import BUCKETS
from dpu_agent.offload.tenant_keys import TenantKeys
from kvlane.cluster.v1.gossip_pb2 import DataKeys, KeyFile, Packet, WrappedKey
from kvlane.errors import ConfigError, StorageError

_ROUND_S = 1.0
_THREADS = 3
_ANSWER_BYTES = 64 << 10
"""An answer takes no further bucket beyond this size."""
_MOST_WANTED = 1024
_ASKED_AT_ONCE = 16
_SEEKING_S = 5.0
"""A block waits so long for its key, if members are silent."""
_REFUSED_FOR_S, _MOST_REFUSED = 1.0, 1024
"""The blocks of a key that nobody has given do not ask again for this time."""
_LACK_SHOWN_S = 60.0


class KeyExchange:
    """Lives on the agent's loop. An agent without keys takes no part, and lacks every key."""

    def __init__(self, parts: AgentParts, edge: Edge) -> None:
        self._on_loop = parts.on_loop
        self._edge, self._roster = edge, edge.node.roster
        self._directory, self._needed = parts.offload.key_directory, parts.offload.needed_keys
        self._threads = parts.environment.threads(_THREADS, "kvlane-keys")
        """Not the loop's own, which may all be waiting for a key."""
        parts.after_stop.callback(self._threads.shutdown)
        self._merging = asyncio.Lock()
        """Rounds take turns, because each blocks a thread while it writes."""
        self._learning: set[str] = set()
        """The members with which a round is under way."""
        self._refused_until_s: dict[bytes, float] = {}
        if self._directory is not None:
            edge.serve("data_keys", self._on_question)
            self._needed.missing.join(self._await_key)

    def _assert_invariants(self) -> None:
        assert len(self._refused_until_s) <= _MOST_REFUSED

    @property
    def has_directory(self) -> bool:
        """Whether the agent has keys."""
        return self._directory is not None

    async def keep_learning(self) -> None:
        """Notice the changes of other writers to the key directory, and ask a peer, for ever."""
        while True:
            await asyncio.sleep(_ROUND_S)
            if self._directory is not None and self._roster.peers:
                with suppress(StorageError):  # a reader names the cause
                    await self._in_thread(self._directory.files.sweep)
                for address in self._shuffled(set(self._roster.peers) - self._learning)[:1]:
                    self._edge.spawn(self._learn_from(address))

    async def catch_up(self) -> None:
        """Learn from the peers now, so that a member which was away uses no destroyed key."""
        if self._directory is not None:
            await self._edge.call_peers(lambda peer: self._learn_from(peer.address))

    async def secure(self, ids: set[bytes], holder: Rumor | None) -> set[bytes]:
        """Record the keys of copies as needed, and return those that this agent cannot get."""
        directory, needed, troubles = self._directory, self._needed, self._edge.troubles
        if not (lacking := needed.unknown_among(ids - {b""})):
            return lacking
        if directory is not None:
            if await self._seek(lacking, holder.address if holder else ""):
                # A node of release 0.4.0 answers no question, but may share the directory.
                await self._in_thread(directory.files.refresh)
            lacking = await self._in_thread(needed.note_copied, directory, lacking)
            if lacking:
                directory.note_foreign()
        if lacking:
            cause = f"copies are refused, because they need the data key {min(lacking).hex()}"
            troubles.note(KEYS_MISSING, "", cause, _LACK_SHOWN_S)
        else:
            troubles.end(KEYS_MISSING, "")
        return lacking

    def _await_key(self, key_id: bytes) -> None:
        """Block a thread while the members are asked. The loop itself cannot wait."""
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            self._on_loop(self._seek({key_id}))

    async def _in_thread[T](self, work: Callable[..., T], *arguments: object) -> T:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)

    async def _learn_from(self, address: str) -> None:
        """Ask again while the answers bring news, since each has only some buckets."""
        assert self._directory is not None
        index = self._directory.files.index
        self._learning.add(address)
        try:
            while files := await self._ask(address, DataKeys(digests=index.digests)):
                async with self._merging:
                    if not await self._merge(address, files):
                        return
            if files is not None:
                self._edge.troubles.end(KEYS_MISSING, address)
        finally:
            self._learning.discard(address)

    async def _seek(self, ids: set[bytes], holder: str = "") -> set[bytes]:
        """Ask the holder and then all members for unknown keys; return those that stay so."""
        refused, now_s = self._refused_until_s, self._edge.now_s()
        if wanted := {e for e in self._unknown(ids) if refused.get(e, -math.inf) <= now_s}:
            groups = [[holder]] if holder else []
            others = self._shuffled(set(self._roster.peers) - {holder})
            groups += map(list, batched(others, _ASKED_AT_ONCE))
            with suppress(TimeoutError):
                await asyncio.wait_for(self._ask_in_turn(groups, wanted), _SEEKING_S)
            refused |= dict.fromkeys(self._unknown(wanted), self._edge.now_s() + _REFUSED_FOR_S)
            while len(refused) > _MOST_REFUSED:
                del refused[next(iter(refused))]
            self._assert_invariants()
        return self._unknown(ids)

    async def _ask_in_turn(self, groups: Iterable[Sequence[str]], ids: set[bytes]) -> None:
        async def ask(address: str) -> None:
            question = DataKeys(wanted_ids=sorted(ids)[:_MOST_WANTED])
            if files := await self._ask(address, question):
                await self._merge(address, files)

        for group in groups:
            for asked in asyncio.as_completed([self._edge.spawn(ask(each)) for each in group]):
                await asked
                if not self._unknown(ids):
                    return

    def _unknown(self, ids: set[bytes]) -> set[bytes]:
        assert self._directory is not None
        return {each for each in ids if self._directory.files.index.tenant_of(each) is None}

    def _shuffled(self, addresses: set[str]) -> list[str]:
        return self._edge.random.sample(sorted(addresses), len(addresses))

    async def _ask(self, address: str, question: DataKeys) -> Sequence[KeyFile] | None:
        """Return None without an answer, as from a member without keys or of release 0.4.0."""
        with suppress(*PEER_ERRORS):
            asked = self._edge.ask_again(address, Packet(data_keys=question))
            return (await asyncio.wait_for(asked, TCP_TIMEOUT_S)).data_keys.files
        return None

    async def _merge(self, address: str, files: Sequence[KeyFile]) -> bool:
        """Return whether any of a member's files was news."""
        assert self._directory is not None
        has_news, refusal = await self._in_thread(_merge_into, self._directory, files)
        if refusal:
            cause = f"the data keys of node {address} are refused: {refusal}"
            self._edge.troubles.note(KEYS_MISSING, address, cause, _LACK_SHOWN_S)
        return has_news

    async def _on_question(self, packet: Packet, channel: Channel) -> None:
        assert self._directory is not None
        question, index = packet.data_keys, self._directory.files.index
        pairs = enumerate(zip(index.digests, question.digests, strict=False))
        buckets = [bucket for bucket, (own, theirs) in pairs if own != theirs]
        # Buckets that differ for good must not hide the others.
        first = self._edge.random.randrange(BUCKETS)
        buckets.sort(key=lambda bucket: (bucket - first) % BUCKETS)
        owners = map(index.tenant_of, question.wanted_ids[:_MOST_WANTED])
        wanted = sorted({each for each in owners if each is not None})
        answer = DataKeys()
        if wanted or buckets:
            answer = await self._in_thread(_answer_of, self._directory, wanted, buckets)
        channel.send(Packet(data_keys=answer))


def _answer_of(directory: KeyDirectory, wanted: list[str], buckets: list[int]) -> DataKeys:
    def files_of(tenants: list[str]) -> Iterator[KeyFile]:
        for tenant in tenants:
            with suppress(StorageError):  # a scrub names the cause
                keys = directory.files.current(tenant)
                alive = [WrappedKey(id=at, wrappings=each) for at, each in keys.wrapped.items()]
                yield KeyFile(tenant=tenant, keys=alive, destroyed=keys.destroyed)

    answer = DataKeys(files=files_of(wanted))
    for bucket in buckets:
        answer.files.extend(files_of(directory.files.index.tenants_in(bucket)))
        if answer.ByteSize() > _ANSWER_BYTES:
            break
    return answer


def _merge_into(directory: KeyDirectory, files: Sequence[KeyFile]) -> tuple[bool, str]:
    """Return whether the directory has changed, and the last cause for leaving a key out."""
    former, refusal = list(directory.files.index.digests), ""
    for file in files:
        wrapped = {each.id: list(each.wrappings) for each in file.keys}
        keys = TenantKeys(file.tenant, wrapped, list(file.destroyed))
        try:
            if {*map(len, keys.ids)} - {KEY_ID_BYTES} or not all(wrapped.values()):
                raise StorageError("a key file is malformed; check the releases of both nodes")
            directory.adopt(keys)
        except ConfigError:  # its text would blame this node's file
            refusal = "its master key differs from this node's"
        except StorageError as error:
            refusal = error.cause
    return directory.files.index.digests != former, refusal
