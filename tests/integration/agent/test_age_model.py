"""The model test finds a block that ends too early or too late."""

import pytest

from tests.support.model import age_model
from tests.support.model.agent_model import Story


class _AgeStory(Story):
    def _calls(self, *_):
        """Leave the other claims to the whole model test."""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("agents_max_age_s", "finding"), [(3600, "outlives max_age_s"), (2, "ends before max_age_s")]
)
def test_the_model_finds_agents_with_a_wrong_age(tmp_path, monkeypatch, agents_max_age_s, finding):
    monkeypatch.setitem(age_model.AGED_TENANT, "max_age_s", agents_max_age_s)
    with pytest.raises(AssertionError, match=finding):
        _AgeStory(seed=0, folder=tmp_path).play(rounds=1, chosen=("outlive_blocks",))
