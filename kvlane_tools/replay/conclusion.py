"""The sentences that end a replay: what ran, what the cache saved, and what to try next."""

from __future__ import annotations

from collections.abc import Iterator

from dpu_agent.base.report.units import share_text
from kvlane_tools.replay.report import ReplayResult
from kvlane_tools.replay.runner import ReplayOptions
from kvlane_tools.report.words import counted

_NEXT_STEPS = """\
Try next, with the program {program}:
  kvlane replay --capacity-gib 0.25   the same requests with a smaller cache
  kvlane size MODEL                   the tokens that a capacity holds for your model
  docs/quick-start.md                 an agent, and a first hit in vLLM"""


def conclusion(
    result: ReplayResult, options: ReplayOptions, workload: str, agent: str
) -> Iterator[str]:
    """Yield a sentence or two for each subject."""
    checked = result.fault or "Every byte came back right."
    yield f"Ran: {counted(result.requests, 'request')} of {workload} against {agent}. {checked}"
    tokens = result.tokens
    share = f" ({share_text(tokens.saved / tokens.asked)})" if tokens.asked else ""
    yield (
        f"Saved: the prefill of {tokens.saved:,} of {tokens.asked:,} prompt tokens{share}, which "
        f"an engine would load instead of computing."
    )
    yield from (f"Hits: {text}" for text in result.explanations())
    if not options.speed and 1 < options.concurrency <= result.requests:
        yield (
            f"Latency: {options.concurrency} requests were always in flight, so the times above "
            f"are mostly queueing. --concurrency 1 shows an idle agent's."
        )


def next_steps(program: str) -> str:
    """Return advice for someone who has run the synthetic chat against a private agent."""
    return _NEXT_STEPS.format(program=program)
