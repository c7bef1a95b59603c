"""Real agents keep what they have acknowledged, where tenants, files, keys and clusters meet."""

from __future__ import annotations

from pathlib import Path

from tests.support.agent_model import Story
from tests.support.chat_model import CHAT_CALLS


def test_agents_agree_with_a_dictionary_of_what_they_acknowledged(tmp_path: Path) -> None:
    story = Story(seed=0, folder=tmp_path)
    story.play(rounds=1)
    outcomes = ("hits", "misses", "stored OK", "stored EXISTS", "deleted OK")
    outcomes += "versions read", *CHAT_CALLS
    assert [each for each in outcomes if not story.counts[each]] == []
