"""Keeps engines away from the blocks that a removal takes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager

from dpu_agent.base.interface import Applicant
from dpu_agent.core.agent import Agent
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.generations import is_covered
from kvlane.limits import CLEAR_WAIT_S

_LOOK_EVERY_S = 0.02
_WAIT_WITH_FILES_S = 2.0
"""An agent with files can tell an engine at any later time."""


@contextmanager
def engines_kept_out(parts: AgentParts, names: Collection[str]) -> Iterator[None]:
    """End the engines' sessions that some names cover, and admit none. A task's thread calls."""
    stack = AsyncExitStack()
    parts.on_loop(stack.enter_async_context(_kept_out(parts.agent, names)))
    try:
        yield
    finally:
        parts.on_loop(stack.aclose())


@asynccontextmanager
async def _kept_out(agent: Agent, names: Collection[str]) -> AsyncIterator[None]:
    def is_affected(who: Applicant) -> bool:
        return who.follows_clears and is_covered(who.namespace, names)

    with agent.generations.closed(names):
        await agent.close_sessions("its blocks are being cleared", is_affected)
        yield
    # The caller's next request should meet engines that know of the clear.
    # Those that a pause still keeps out are awaited at its end.
    generations, now_s = agent.generations, asyncio.get_running_loop().time
    is_any_away = generations.followers.awaited(
        lambda who: is_affected(who) and not generations.is_closed(who.namespace)
    )
    until_s = now_s() + (_WAIT_WITH_FILES_S if generations.outlast_restarts else CLEAR_WAIT_S)
    while is_any_away() and now_s() < until_s and not agent.is_draining():
        await asyncio.sleep(_LOOK_EVERY_S)
