"""Real agents keep what they have acknowledged, where tenants, files, keys and clusters meet."""

from __future__ import annotations

import faulthandler
import sys
from pathlib import Path

import pytest

from tests.support.model.agent_model import UPHEAVALS, Story
from tests.support.model.chat_model import CHAT_CALLS

_TIME_LIMIT_S = 600
"""A story keeps several agents busy, so beside other tests it comes near the usual limit."""


@pytest.mark.slow
@pytest.mark.parametrize(
    "third", [pytest.param(0, marks=[pytest.mark.hard, pytest.mark.checked]), 1, 2]
)
def test_agents_agree_with_a_dictionary_of_what_they_acknowledged(
    tmp_path: Path, third: int
) -> None:
    """``make model-soak`` has all upheavals in one story, which is too long for a busy machine."""
    faulthandler.dump_traceback_later(_TIME_LIMIT_S, file=sys.__stderr__, exit=True)
    story = Story(seed=third, folder=tmp_path)
    story.play(rounds=1, chosen=UPHEAVALS[third::3])
    outcomes = ("hits", "misses", "stored OK", "stored EXISTS", "deleted OK")
    outcomes += "versions read", "flood hits", "flood misses", "cleared blocks", *CHAT_CALLS
    assert [each for each in outcomes if not story.counts[each]] == []
