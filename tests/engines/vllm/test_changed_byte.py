"""One byte of a stored block changes the text, unless checksums are compared.

Without this the other tests would show nothing: a model that does not look at its cache gives equal
text with any bytes.
"""

from __future__ import annotations

from contextlib import ExitStack

from tests.engines.vllm.conversations import ANSWER_TOKENS, Transcript
from tests.engines.vllm.engines import Engine, NewEngine, connector_options
from tests.engines.vllm.stored_bytes import TOP_EXPONENT_BIT, first_block, flip_bit
from tests.support.agent_process import AgentProcess


def test_a_flipped_bit_changes_the_text_and_checksums_mend_it(
    new_engine: NewEngine, transcript: Transcript
) -> None:
    prompts, answers = transcript.prompts[0], transcript.answers[0]
    with ExitStack() as stack:
        agent = stack.enter_context(AgentProcess("--capacity=256MiB"))
        trusting = stack.enter_context(new_engine(**connector_options(agent.control)))
        careful = stack.enter_context(
            new_engine(**connector_options(agent.control, driver={"verify_checksums": True}))
        )

        def text_of(engine: Engine) -> list[list[int]]:
            outcome = engine.ask("generate", prompts=prompts, max_tokens=ANSWER_TOKENS)
            assert engine.ask("reset")
            tokens: list[list[int]] = outcome["tokens"]
            return tokens

        assert text_of(trusting) == answers
        assert text_of(careful) == answers
        # Two conversations begin with the same block, and the others with blocks of their own.
        block = first_block(agent.control, careful.model, b"", prompts[0])
        assert flip_bit(agent.process.pid, block, len(block) - 1, TOP_EXPONENT_BIT) >= 1
        wrong = text_of(trusting)
        assert wrong[0] != answers[0]
        assert wrong[2:] == answers[2:]
        assert text_of(careful) == answers
        assert careful.ask("figures")["kvlane_missing_blocks"] > 0
