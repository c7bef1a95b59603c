"""Carries the calls of conversation_calls.proto over the members' connections."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence

from google.protobuf.message import DecodeError, Message

from dpu_agent.cluster.protocol.limits import CONVERSATION_PIECE_BYTES, MAX_CONVERSATION_CALL_BYTES
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.liveness import while_alive
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel, reason_of
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationAnswer, ConversationCall
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import (
    GRPC_STATUS,
    ConversationUnavailableError,
    KvlaneError,
    NamespaceMismatchError,
    ProtocolError,
)

LONG_CALL_S = 600.0
"""The time for a call that moves a conversation's blocks. It ends early if its member dies."""
_ERRORS = {cls.__name__: cls for cls in GRPC_STATUS if cls is not NamespaceMismatchError}


def send(channel: Channel, message: Message, receiver: int = 0) -> None:
    """Queue a message in pieces."""
    raw, size = message.SerializeToString(), CONVERSATION_PIECE_BYTES
    for at in range(0, len(raw) + 1, size):
        channel.send(Packet(conversation=raw[at : at + size], receiver=receiver))


async def receive[M: Message](channel: Channel, kind: type[M], first: Packet | None = None) -> M:
    """Return the next message, whose ``first`` piece may have come."""
    pieces = [(first or await channel.receive()).conversation]
    while len(pieces[-1]) == CONVERSATION_PIECE_BYTES:
        if len(pieces) * CONVERSATION_PIECE_BYTES > MAX_CONVERSATION_CALL_BYTES:
            raise ProtocolError("a conversation is too long to move; keep fewer versions")
        pieces.append((await channel.receive()).conversation)
    try:
        return kind.FromString(b"".join(pieces))
    except DecodeError:
        raise ProtocolError("a call is malformed; use agents of one release") from None


def failure_of(error: KvlaneError) -> ConversationAnswer:
    """Return the answer that makes the caller raise an error."""
    return ConversationAnswer(error_class=type(error).__name__, error=str(error))


def require_current(edge: Edge, address: str, learnt: Mapping[int, int]) -> None:
    """Raise for a member that its next exchange of journals will fence."""
    if edge.node.journal.outdates(learnt):
        raise ConversationUnavailableError(
            f"{address} has missed deletions that are forgotten; see its conditions, and call again"
        )


@contextlib.asynccontextmanager
async def calling(
    edge: Edge, member: Rumor, call: ConversationCall, limit_s: float = TCP_TIMEOUT_S
) -> AsyncIterator[tuple[ConversationAnswer, Channel]]:
    """Make a call, and keep its connection. Raise the member's error, or that it is silent."""
    with contextlib.ExitStack() as undo:
        channels: list[Channel] = []

        async def ask() -> ConversationAnswer:
            channels.append(channel := await edge.connect(member.address))
            undo.callback(channel.close)
            call.learnt.update(edge.node.journal.learnt())
            send(channel, call, member.boot)
            return await receive(channel, ConversationAnswer)

        try:
            answer = await while_alive(edge, member.boot, asyncio.ensure_future(ask()), limit_s)
        except PEER_ERRORS as error:
            raise ConversationUnavailableError(
                f"node {member.address} does not answer ({reason_of(error)}); call again"
            ) from None
        if answer.error_class:
            raise _ERRORS.get(answer.error_class, KvlaneError)(answer.error)
        require_current(edge, member.address, answer.learnt)
        yield answer, channels[0]


def others(edge: Edge, *, withholding: bool = False) -> list[Rumor]:
    """Return the other members that answer for conversations, or also those that withhold."""
    roster = edge.node.roster
    members = [roster.members[address] for address in roster.peers]
    return [each for each in members if withholding or not each.member.withholds]


async def ask(
    edge: Edge, member: Rumor, call: ConversationCall, limit_s: float = TCP_TIMEOUT_S
) -> ConversationAnswer:
    """Make a call, and close its connection."""
    async with calling(edge, member, call, limit_s) as (answer, _):
        return answer


async def ask_each(
    edge: Edge, members: Sequence[Rumor], call: ConversationCall, limit_s: float
) -> tuple[list[tuple[Rumor, ConversationAnswer]], list[str]]:
    """Return the answers, and the members that have given none."""
    answers, silent = [], []

    async def ask_one(member: Rumor) -> None:
        try:
            answers.append((member, await ask(edge, member, call, limit_s)))
        except KvlaneError:
            silent.append(member.address)

    await asyncio.gather(*map(ask_one, members))
    return answers, silent
