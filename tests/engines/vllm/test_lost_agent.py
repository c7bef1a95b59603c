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
        self.longest_wait_s = 0.0

    def take_longest_wait_s(self) -> float:
        """For a token, since this was asked last."""
        longest_s, self.longest_wait_s = self.longest_wait_s, 0.0
        return longest_s

    def run(self, happening: Callable[[], Any] = lambda: None) -> float:
        """All turns, each with an empty local cache; returns the blocks that were loaded."""
        before = self._engine.ask("figures").get("kvlane_loaded_blocks", 0)
        turns = list(zip(self._transcript.prompts, self._transcript.answers, strict=True))
        for number, (prompts, answers) in enumerate(turns):
            self._engine.begin("generate", prompts=prompts, max_tokens=ANSWER_TOKENS)
            if number == len(turns) // 2:
                time.sleep(_INTO_THE_ROUND_S)
                happening()
            outcome = self._engine.answer()
            assert outcome["tokens"] == answers
            self.longest_wait_s = max(self.longest_wait_s, outcome["longest_wait_s"])
            self._engine.empty_cache()
        loaded: float = self._engine.ask("figures").get("kvlane_loaded_blocks", 0) - before
        return loaded


def test_every_request_ends_with_its_text(
    new_engine: NewEngine, transcript: Transcript, record_property: Any
) -> None:
    with held_address() as address, ExitStack() as stack:
        listen = f"--listen={address}"
        agent = stack.enter_context(AgentProcess(listen))
        options = connector_options(agent.control, deadline_ms=DEADLINE_MS)
        engine = stack.enter_context(new_engine(**options))
        rounds = Rounds(engine, transcript)
        rounds.run()
        assert rounds.run() > 0
        waits_s = {"agent there": rounds.take_longest_wait_s()}

        rounds.run(lambda: agent.process.send_signal(signal.SIGSTOP))
        waits_s["frozen"] = rounds.take_longest_wait_s()
        agent.process.send_signal(signal.SIGCONT)
        assert until_it_loads(rounds)
        waits_s["back"] = rounds.take_longest_wait_s()

        rounds.run(agent.process.kill)
        waits_s["killed"] = rounds.take_longest_wait_s()
        assert rounds.run() == 0
        waits_s["none there"] = rounds.take_longest_wait_s()
        stack.enter_context(AgentProcess(listen))
        assert until_it_loads(rounds)
        # Starting an agent takes processors from the engine here, so this is only reported.
        waits_s["started anew"] = rounds.take_longest_wait_s()
        record_property("longest_wait_s", waits_s)
        print("longest wait for a token, s:", waits_s)
        # An engine that computes everything keeps requests waiting for each other by itself.
        limit_s = waits_s["none there"] + DEADLINE_MS / 1e3
        assert max(waits_s["frozen"], waits_s["killed"]) < limit_s


def until_it_loads(rounds: Rounds) -> bool:
    """Whether the agent is used again, which takes a few seconds after it is back."""
    return any(rounds.run() > 0 for _ in range(50))
