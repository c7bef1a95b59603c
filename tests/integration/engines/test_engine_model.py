"""The model test finds an engine that misses a clear, and one that takes a restart for a clear."""

import pytest

from host_driver.integrations.generations import Generations
from tests.support.model.agent_model import Story


@pytest.mark.slow
@pytest.mark.parametrize(
    ("planted", "claim"),
    [
        pytest.param(lambda _times: 0, "misses a clear", id="deaf"),
        pytest.param(lambda times: times.now_ms, "pays for an upheaval", id="fearful"),
    ],
)
def test_the_model_finds_a_planted_fault(tmp_path, monkeypatch, planted, claim):
    hear = Generations.hear

    def mishear(self, _told, times, *arguments, **options):
        hear(self, planted(times), times, *arguments, **options)

    monkeypatch.setattr(Generations, "hear", mishear)
    monkeypatch.setattr(Story, "_calls", lambda *_: None)  # they take most of the time
    with pytest.raises(AssertionError, match=claim):
        Story(seed=0, folder=tmp_path).play(rounds=1, chosen=("kill", "rotate_keys"))
