"""Waits that end when the awaited member dies or becomes unreachable."""

from __future__ import annotations

import asyncio

from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge

_LOOK_EVERY_S = 0.25
_PROBE_EVERY_S = 5.0


async def while_alive[M](edge: Edge, boot: int, work: asyncio.Future[M], limit_s: float) -> M:
    """Wait for work that needs a member, but not beyond the limit or the member's death.

    A member behind a broken link counts as alive, so a long wait also probes the link.
    """
    loop, present = asyncio.get_running_loop(), edge.node.roster.by_boot
    until_s, probe_at_s = loop.time() + limit_s, loop.time() + _PROBE_EVERY_S
    probe: asyncio.Task[bool] | None = None
    try:
        while (member := present.get(boot)) and (left_s := until_s - loop.time()) > 0:
            if probe is None and loop.time() >= probe_at_s and left_s > TCP_TIMEOUT_S:
                probe = edge.spawn(edge.probe(member.address))
            if (await asyncio.wait([work], timeout=min(left_s, _LOOK_EVERY_S)))[0]:
                return work.result()
            if probe is not None and probe.done():
                if not probe.result():
                    break
                probe, probe_at_s = None, loop.time() + _PROBE_EVERY_S
        raise TimeoutError
    finally:
        work.cancel()
