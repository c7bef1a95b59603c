"""Keeps engines away from the blocks that a removal takes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial

from dpu_agent.base.interface import Applicant
from dpu_agent.core.agent import Agent
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.generations import is_covered

_LOOK_EVERY_S = 0.02
_RETURN_S = 2.0
"""The wait for the engines to connect again. A later one learns of the clear all the same."""


@contextmanager
def engines_kept_out(parts: AgentParts, names: Collection[str]) -> Iterator[None]:
    """End the engines' sessions that some names cover, and admit none. A task's thread calls."""
    stack = AsyncExitStack()
    parts.on_loop(stack.enter_async_context(_kept_out(parts.agent, names)))
    try:
        yield
    finally:
        parts.on_loop(stack.aclose())


async def end_engines(agent: Agent, names: Collection[str]) -> None:
    """End the engines' sessions that some names cover. Their next ones tell of the clear."""
    await agent.close_sessions("its blocks are being cleared", partial(_is_affected, names))


def _is_affected(names: Collection[str], who: Applicant) -> bool:
    return who.follows_clears and is_covered(who.namespace, names)


@asynccontextmanager
async def _kept_out(agent: Agent, names: Collection[str]) -> AsyncIterator[None]:
    is_affected = partial(_is_affected, names)
    connected = agent.count_watched(is_affected)
    with agent.generations.closed(names):
        await end_engines(agent, names)
        yield
    # The caller's next request should meet engines that know of the clear.
    with suppress(TimeoutError):
        async with asyncio.timeout(_RETURN_S):
            while agent.count_watched(is_affected) < connected and not agent.is_draining():
                await asyncio.sleep(_LOOK_EVERY_S)
