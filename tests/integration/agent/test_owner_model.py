"""The model test notices a clear that misses its blocks."""

import json
import zlib

import pytest

from dpu_agent.tenants.owner_names import FILE_NAME
from tests.support.model.agent_model import Story


class MisnamingStory(Story):
    """The files give the retired model's blocks to a stranger."""

    def retire_model(self):
        super().retire_model(self._misname)

    def _misname(self):
        for member in self._running():
            member.end(cleanly=False)
        for path in self._folder.rglob(FILE_NAME):
            head, *lines = path.read_bytes().splitlines(keepends=True)
            for number, line in enumerate(lines):
                owner_id, name, engine = json.loads(line.partition(b" ")[2])
                if name.endswith("/old"):
                    text = json.dumps([owner_id, "stranger", engine]).encode()
                    lines[number] = b"%08x %b\n" % (zlib.crc32(text), text)
            path.write_bytes(b"".join([head, *lines]))
        self._restart()


@pytest.mark.slow
def test_the_model_finds_blocks_under_a_wrong_name(tmp_path):
    with pytest.raises(AssertionError, match="a clear leaves blocks of team-c/1/old"):
        MisnamingStory(seed=0, folder=tmp_path).play(rounds=1, chosen=("retire_model",))


class AbsentStory(Story):
    """One member misses each clear."""

    absence = "clear_without_killed"

    def retire_model(self):
        super().retire_model(self.cut_power, getattr(self, self.absence))


class ForgetfulStory(AbsentStory):
    """The members lose their records of clears before the absent one returns."""

    def _start_all(self):
        for member in self._running():
            member.end(cleanly=False)
        for path in self._folder.rglob("generations.json"):
            path.unlink()
        super()._start_all()


@pytest.mark.slow
@pytest.mark.parametrize("absence", ["clear_without_killed", "clear_without_paused"])
def test_a_missed_clear_leaves_no_block(tmp_path, absence):
    story = AbsentStory(seed=1, folder=tmp_path)
    story.absence = absence
    story.play(rounds=1, chosen=("retire_model",))
    assert story.counts["retire_model"] == 1


@pytest.mark.slow
def test_the_model_finds_a_missed_clear_that_is_not_repeated(tmp_path):
    with pytest.raises(AssertionError, match="a clear leaves blocks of team-c/1/old"):
        ForgetfulStory(seed=0, folder=tmp_path).play(rounds=1, chosen=("retire_model",))
