"""Try the data path to another member: open a peer session, and read from its slots by RDMA."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from typing import TypeVar

from dpu_agent.core.lane import Lane
from dpu_agent.features.cluster.sockets import Channel
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.control.convert import endpoint_from_message, endpoint_message
from kvlane.errors import TransferError
from kvlane.verbs.enums import AccessFlags, SendFlags, WcStatus, WrOpcode
from kvlane.verbs.protocols import CompletionQueue, QpEndpoint, QpOptions
from kvlane.verbs.records import SEND_WR, WC, new_records

_READ_BYTES = 8192
"""Enough for packets of the largest MTU."""
_LOOK_EVERY_S = 0.02
T = TypeVar("T")


class PathCheck:
    """Uses the port that fetches blocks, with a queue pair of its own. No block is needed."""

    def __init__(self, lane: Lane, *, protects: bool) -> None:
        self._lane, self._options = lane, QpOptions(1, 1, protected=protects)

    async def read(self, channel: Channel, theirs: Attach) -> None:
        """Finish the opening that a holder has answered with ``theirs``, and read once.

        A failure raises a ``KvlaneError``. The caller sets the time limit.
        """
        device, undo = self._lane.device, ExitStack()
        request, completion = new_records(SEND_WR, 1), new_records(WC, 1)
        request["opcode"], request["send_flags"] = WrOpcode.RDMA_READ, SendFlags.SIGNALED
        request["remote_addr"], request["rkey"] = theirs.region.addr, theirs.region.rkey
        request["length"] = min(_READ_BYTES, theirs.region.length)

        def connect() -> tuple[CompletionQueue, QpEndpoint, Callable[[], None]]:
            region = device.register(device.alloc(_READ_BYTES), AccessFlags.LOCAL_WRITE)
            undo.callback(region.close)
            request["local_addr"], request["lkey"] = region.addr, region.lkey
            undo.callback((cq := device.create_cq(2)).close)
            undo.callback((qp := device.create_qp(cq, self._options)).close)
            qp.connect(endpoint_from_message(theirs.endpoint))
            return cq, qp.endpoint, lambda: qp.post_send(request)

        try:
            cq, endpoint, post = await self._in_lane(connect)
            channel.send(Packet(attach=Attach(endpoint=endpoint_message(endpoint))))
            channel.send(Packet(fetch=b""))
            await channel.receive()  # the answer shows that the holder's end is connected
            await self._in_lane(post)
            while not await self._in_lane(lambda: cq.poll(completion)):
                await asyncio.sleep(_LOOK_EVERY_S)
        finally:
            self._lane.worker.call(undo.close)
        if (status := WcStatus(int(completion["status"][0]))) != WcStatus.SUCCESS:
            raise TransferError(f"an RDMA READ ends with {status.name}; check the network")

    async def _in_lane(self, function: Callable[[], T]) -> T:
        return await asyncio.wrap_future(self._lane.worker.call(function))
