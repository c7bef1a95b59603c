"""Open a peer session over one transport, and probe that transport with a READ."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING, cast

from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S
from dpu_agent.cluster.transport.sockets import Channel
from dpu_agent.core.lane import Lane
from kvlane.cluster.v1.gossip_pb2 import Attach, Packet
from kvlane.control.convert import endpoint_from_message, endpoint_message
from kvlane.errors import TransferError
from kvlane.limits import PROBE_BYTES
from kvlane.transport.verbs.enums import AccessFlags, SendFlags, WcStatus, WrOpcode
from kvlane.transport.verbs.protocols import CompletionQueue, QpOptions, QueuePair
from kvlane.transport.verbs.records import SEND_WR, WC, new_records
from kvlane.transport.verbs.transports import TCP, memory_domain, transports_for

if TYPE_CHECKING:
    from kvlane.transport.tcp.queue_pair import TcpQp

_FIRST_LOOK_S = 0.001
_LOOK_EVERY_S = 0.02


async def ask_for_session(
    channel: Channel, transport: str, boot: int, *, is_further: bool = False, is_probe: bool = False
) -> Packet:
    """Return a holder's side of a new session. With ``boot`` 0, any agent answers."""
    ours = Attach(transport=transport, memory_domain=memory_domain(), keeps_ages=True)
    ours.is_further, ours.is_probe = is_further, is_probe
    channel.send(Packet(attach=ours, receiver=boot))
    return await channel.receive()


def require_served(theirs: Attach) -> None:
    """Raise ``TransferError`` unless a holder has opened its side on the named transport."""
    if theirs.refusal:
        raise TransferError(f"{theirs.refusal}; give the nodes a common transport")


async def finish_opening(
    channel: Channel, qp: QueuePair, address: str, session_id: int = 0
) -> None:
    """Have the holder connect its end, and dial its port if the transport is TCP."""
    channel.send(Packet(attach=Attach(endpoint=endpoint_message(qp.endpoint), session=session_id)))
    channel.send(Packet(fetch=b""))
    await channel.receive()  # the answer shows that the holder's end is connected
    if TCP in transports_for(qp.endpoint.gid):
        await asyncio.to_thread(cast("TcpQp", qp).dial, address, 1000 * TCP_TIMEOUT_S)


class PathCheck:
    """Uses a port that fetches blocks, with a queue pair of its own. No block is needed."""

    def __init__(self, lane: Lane, *, protects: bool) -> None:
        self._lane = lane
        self._options = QpOptions(1, 1, protected=protects)

    async def read(self, channel: Channel, theirs: Attach, address: str) -> None:
        """Finish the opening that a holder has answered with ``theirs``, and read once.

        A failure raises a ``KvlaneError``. The caller sets the time limit.
        """
        lane = self._lane
        lane.worker.start()
        device = lane.device
        remote = endpoint_from_message(theirs.endpoint)
        options = replace(self._options, peer_gid=remote.gid)
        source = theirs.probe if theirs.HasField("probe") else theirs.region
        request, completion = new_records(SEND_WR, 1), new_records(WC, 1)
        request["opcode"], request["send_flags"] = WrOpcode.RDMA_READ, SendFlags.SIGNALED
        request["remote_addr"], request["rkey"] = source.addr, source.rkey
        request["length"] = min(PROBE_BYTES, source.length)

        def connect() -> tuple[CompletionQueue, QueuePair, ExitStack]:
            with ExitStack() as made:
                region = device.register(device.alloc(PROBE_BYTES), AccessFlags.LOCAL_WRITE)
                made.callback(region.close)
                request["local_addr"], request["lkey"] = region.addr, region.lkey
                made.callback((cq := device.create_cq(2)).close)
                made.callback((qp := device.create_qp(cq, options)).close)
                qp.connect(remote)
                return cq, qp, made.pop_all()

        cq, qp, undo = await lane.set_up.run(connect, lambda made: made[-1].close())
        try:
            await finish_opening(channel, qp, address)
            await lane.run(lambda: qp.post_send(request))
            pause_s = _FIRST_LOOK_S
            while not await lane.run(lambda: cq.poll(completion)):
                await asyncio.sleep(pause_s)
                pause_s = min(2 * pause_s, _LOOK_EVERY_S)
        finally:
            lane.worker.call(undo.close)
        if (status := WcStatus(int(completion["status"][0]))) != WcStatus.SUCCESS:
            raise TransferError(f"a READ ends with {status.name}; check the network")
