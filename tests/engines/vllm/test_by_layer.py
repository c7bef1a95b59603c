"""Loading by layer gives the same text as plain vLLM.

If layers never arrive, the results that depend on them are discarded and not stored.
"""

from __future__ import annotations

from contextlib import ExitStack

from tests.engines.make_model import LAYERS
from tests.engines.vllm.conversations import (
    ANSWER_TOKENS,
    Transcript,
    cached_tokens,
    repeat,
    tokens_of,
    whole_blocks,
)
from tests.engines.vllm.engines import NewEngine, connector_options
from tests.engines.vllm.stored_bytes import TOP_EXPONENT_BIT, first_block, flip_bit
from tests.support.agent_process import AgentProcess


def test_the_text_is_the_same(
    new_engine: NewEngine, transcript: Transcript, agent: AgentProcess
) -> None:
    options = connector_options(agent.control, salt="by layer", by_layer=True)
    with new_engine(**options) as engine:
        assert tokens_of(repeat(engine, transcript)) == transcript.answers
        engine.empty_cache()
        warm = repeat(engine, transcript)
        assert tokens_of(warm) == transcript.answers
        assert cached_tokens(warm) == whole_blocks(transcript)
        assert engine.ask("figures")["kvlane_loaded_blocks"] > 0


def test_blocks_that_are_lost_or_wrong_are_computed_and_spoil_no_others(
    new_engine: NewEngine, transcript: Transcript
) -> None:
    # 7: what was computed behind a missing block was stored under the right name.
    prompts, answers = transcript.prompts[0], transcript.answers[0]
    with ExitStack() as stack:
        agent = stack.enter_context(AgentProcess("--capacity=256MiB"))
        options = connector_options(agent.control, by_layer=True, driver={"verify_checksums": True})
        engine = stack.enter_context(new_engine(**options))

        def text(turn: int) -> list[list[int]]:
            prompts = transcript.prompts[turn]
            outcome = engine.ask("generate", prompts=prompts, max_tokens=ANSWER_TOKENS)
            engine.empty_cache()
            tokens: list[list[int]] = outcome["tokens"]
            return tokens

        assert text(0) == answers
        block = first_block(agent.control, engine.model, b"", prompts[0])
        offset = small_number_of_first_layer(block)
        assert flip_bit(agent.process.pid, block, offset, TOP_EXPONENT_BIT) >= 1
        # Longer prompts: what follows the wrong block is computed in the same step, and stored.
        assert text(1) == transcript.answers[1]
        assert engine.ask("figures")["kvlane_missing_blocks"] > 0
        assert text(1) == transcript.answers[1]
        # With that block restored, an engine also reads the blocks stored after it.
        changed = bytearray(block)
        changed[offset] ^= TOP_EXPONENT_BIT
        assert flip_bit(agent.process.pid, bytes(changed), offset, TOP_EXPONENT_BIT) >= 1
        missing = engine.ask("figures")["kvlane_missing_blocks"]
        assert text(1) == transcript.answers[1]
        assert engine.ask("figures")["kvlane_missing_blocks"] == missing
        agent.process.kill()
        assert text(1) == transcript.answers[1]


def small_number_of_first_layer(block: bytes) -> int:
    """Where one has its last byte. Once it is large, later layers are wrong behind this block."""
    ends = range(3, len(block) // LAYERS, 4)
    return max(offset for offset in ends if not block[offset] & TOP_EXPONENT_BIT)
