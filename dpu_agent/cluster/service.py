"""``kvlane.cluster.v1.ClusterService``; cluster.proto says what each method does."""

# The names and arguments of the methods are those of the generated base class.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable

import grpc

from dpu_agent.cluster.member import ClusterMember
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of, rows_of
from dpu_agent.cluster.replication.handover import HandedOver
from dpu_agent.control.service import AgentService, Context, errors_as_status
from dpu_agent.core.local_blocks import OK
from kvlane.cluster.v1 import cluster_pb2 as messages
from kvlane.cluster.v1 import cluster_pb2_grpc
from kvlane.errors import KvlaneError
from kvlane.limits import KEY_BYTES


def add_service(member: ClusterMember, server: grpc.aio.Server, agent: AgentService) -> str:
    """Serve a member's API beside the agent's, and return the service's name."""
    service = ClusterService(member, agent.drain)
    agent.join(on_cancelled_drain=member.cancel_drain)
    member.watch_withholding(lambda: member.edge.spawn(_withhold(member, agent)))
    cluster_pb2_grpc.add_ClusterServiceServicer_to_server(service, server)  # type: ignore[no-untyped-call]
    return str(messages.DESCRIPTOR.services_by_name["ClusterService"].full_name)


async def _withhold(member: ClusterMember, agent: AgentService) -> None:
    await agent.withhold(True)
    await member.deletions.serves.wait()
    await agent.withhold(False)


class ClusterService(cluster_pb2_grpc.ClusterServiceServicer):
    """The operator's view of one member."""

    def __init__(self, member: ClusterMember, drain: Callable[[], Awaitable[int]]) -> None:
        self._member, self._node, self._drain = member, member.node, drain

    async def GetCluster(
        self, request: messages.GetClusterRequest, context: Context
    ) -> messages.GetClusterResponse:
        """Members, figures and settings."""
        return messages.GetClusterResponse(
            address=self._node.mail.address,
            members=[each.member for _, each in sorted(self._node.roster.members.items())],
            figures=await self._member.figures(),
            settings=json.dumps(self._node.settings.as_written()),
            name=self._node.mail.cluster,
            advice=self._member.advisor.advice.reason,
        )

    async def ListMembers(
        self, request: messages.ListMembersRequest, context: Context
    ) -> messages.ListMembersResponse:
        """The members that take sessions."""
        return self._member.advisor.contacts()

    async def Admit(
        self, request: messages.AdmitRequest, context: Context
    ) -> messages.AdmitResponse:
        """Keep or drop the withheld blocks; that goes on when the caller goes away."""
        member = self._member

        async def admit() -> int | KvlaneError:
            try:
                return await member.deletions.admit(drops=request.drops)
            except KvlaneError as error:
                return error

        async with errors_as_status(context):
            if isinstance(dropped := await asyncio.shield(member.edge.spawn(admit())), KvlaneError):
                raise dropped
        await member.deletions.serves.wait()
        return messages.AdmitResponse(blocks=dropped or member.own.stores[-1].stats().blocks)

    async def Locate(
        self, request: messages.LocateRequest, context: Context
    ) -> messages.LocateResponse:
        """Homes and holders of a key."""
        if len(request.key) != KEY_BYTES:
            told = f"the key has {len(request.key)} bytes; send {KEY_BYTES}"
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, told)
        keys, known = rows_of(request.key), self._node.roster.by_boot
        search = await self._member.edge.search(Search.locate, keys)
        holders = [known[boot].address for boot in search.holders if boot in known]
        if self._member.own.exist(keys)[0] == OK:
            holders.append(self._node.mail.address)
        placement = self._node.around().placement
        homes = [placement.members[i].address for i in placement.homes(fingerprints_of(keys))[0]]
        return messages.LocateResponse(homes=homes, holders=sorted(holders))

    async def Join(self, request: messages.JoinRequest, context: Context) -> messages.JoinResponse:
        """Meet other agents."""
        answered = await asyncio.gather(*map(self._member.edge.exchange, request.seeds))
        reached = [seed for seed, has in zip(request.seeds, answered, strict=True) if has]
        return messages.JoinResponse(reached=reached)

    async def Forget(
        self, request: messages.ForgetRequest, context: Context
    ) -> messages.ForgetResponse:
        """Write a member off."""
        async with errors_as_status(context):
            await self._member.forget(request.address)
        return messages.ForgetResponse()

    async def HandOver(
        self, request: messages.HandOverRequest, context: Context
    ) -> messages.HandOverResponse:
        """Begin a drain, or attach to the running one; it goes on when the caller goes away."""
        member, leaves = self._member, request.leaves

        async def hand_over() -> HandedOver:
            await self._drain()
            return await member.hand_over(leaves=leaves)

        async with errors_as_status(context):
            if not member.drain.covers(leaves=leaves):
                member.require_heir()
                member.drain.begin(hand_over, leaves=leaves)
            counts = await member.drain.result()
        return messages.HandOverResponse(
            handed_blocks=counts.taken,
            left_blocks=counts.left,
            left_persistent_blocks=counts.left_persistent,
            sessions=member.count_sessions(),
            handed_conversations=counts.conversations,
            left_conversations=counts.left_conversations,
        )
