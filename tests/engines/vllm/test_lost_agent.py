"""An agent that is frozen, killed and started again while an engine computes.

Rows 18, 20, 21, 22 and 30 of docs/internals/published-faults.md: hangs and crashes.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from tests.engines.vllm.conversations import ANSWER_TOKENS, Transcript
from tests.engines.vllm.engines import Engine, NewEngine, connector_options
from tests.support.agent_process import AgentProcess
from tests.support.ports import held_address

DEADLINE_MS = 1_000
_INTO_THE_ROUND_S = 0.02


class Rounds:
    """Sends the turns of a transcript while something happens to the agent."""

    def __init__(self, engine: Engine, transcript: Transcript) -> None:
        self._engine, self._transcript = engine, transcript

    def run(self, happening: Callable[[], Any] = lambda: None) -> float:
        """All turns, each with an empty local cache; returns the blocks that were loaded."""
        before = self._engine.ask("figures").get("kvlane_loaded_blocks", 0)
        turns = list(zip(self._transcript.prompts, self._transcript.answers, strict=True))
        for number, (prompts, answers) in enumerate(turns):
            self._engine.begin("generate", prompts=prompts, max_tokens=ANSWER_TOKENS)
            if number == len(turns) // 2:
                time.sleep(_INTO_THE_ROUND_S)
                happening()
            assert self._engine.answer()["tokens"] == answers
            self._engine.empty_cache()
        loaded: float = self._engine.ask("figures").get("kvlane_loaded_blocks", 0) - before
        return loaded


def test_every_request_ends_with_its_text(new_engine: NewEngine, transcript: Transcript) -> None:
    """The waits for an absent agent are bounded in tests/faults/test_faults_of_peers.py."""
    with held_address() as address, ExitStack() as stack:
        listen = f"--listen={address}"
        agent = stack.enter_context(AgentProcess(listen))
        options = connector_options(agent.control, deadline_ms=DEADLINE_MS)
        rounds = Rounds(stack.enter_context(new_engine(**options)), transcript)
        assert until_it_loads(rounds)

        rounds.run(lambda: agent.process.send_signal(signal.SIGSTOP))
        assert rounds.run() == 0
        agent.process.send_signal(signal.SIGCONT)
        assert until_it_loads(rounds)

        rounds.run(agent.process.kill)
        assert rounds.run() == 0
        stack.enter_context(AgentProcess(listen))
        assert until_it_loads(rounds)


def until_it_loads(rounds: Rounds) -> bool:
    """Whether the agent is used again, which takes a few seconds after it is back."""
    return any(rounds.run() > 0 for _ in range(50))
