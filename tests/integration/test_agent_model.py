"""Real agents keep what they have acknowledged, where tenants, files, keys and clusters meet."""

from __future__ import annotations

from pathlib import Path

from tests.support.agent_model import Story


def test_agents_agree_with_a_dictionary_of_what_they_acknowledged(tmp_path: Path) -> None:
    story = Story(seed=0, folder=tmp_path)
    story.play(rounds=1)
    outcomes = ("hits", "misses", "stored OK", "stored EXISTS", "deleted OK", "deleted ABORTED")
    assert all(story.counts[each] for each in outcomes), story.counts
