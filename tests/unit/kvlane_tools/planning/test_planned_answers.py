"""The planner stores the answers that vLLM's connector would store."""

import json

import pytest
from click.testing import CliRunner

from kvlane_tools.command_line.main import main

CHATS, TURNS, BLOCK_TOKENS, NEW_BLOCKS = 20, 3, 512, 2


def chats(path, answer_blocks, *, keeps):
    """Write a trace of chats that take turns. Return the number of its prompts' blocks."""
    lines = []
    for turn in range(TURNS):
        blocks = NEW_BLOCKS * (turn + 1) + answer_blocks * turn * keeps
        lines += [
            {
                "timestamp": 1000 * (turn * CHATS + chat),
                "input_length": blocks * BLOCK_TOKENS,
                "output_length": answer_blocks * BLOCK_TOKENS,
                "hash_ids": [1000 * chat + at for at in range(blocks)],
            }
            for chat in range(CHATS)
        ]
    path.write_text("".join(json.dumps(each) + "\n" for each in lines))
    return sum(len(each["hash_ids"]) for each in lines)


def printed(*words):
    result = CliRunner().invoke(main, [*map(str, words), "--policies=lru", "--json"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def planned(trace, blocks, *options):
    return printed("plan", trace, f"--capacities={blocks}", *options)[0]["prefix_hit_rate"]


def test_a_repeated_answer_hits(tmp_path):
    asked = chats(trace := tmp_path / "trace", 4, keeps=True)
    new = CHATS * TURNS * NEW_BLOCKS
    assert planned(trace, 10_000) == (asked - new) / asked
    assert planned(trace, 10_000, "--save-answers=never") == CHATS * (2 + 8) / asked


@pytest.mark.slow
def test_dropped_answers_take_room_only_until_that_is_learned(tmp_path):
    chats(trace := tmp_path / "trace", 16, keeps=False)
    saved = "always", "auto", "never"
    always, auto, never = (planned(trace, 150, f"--save-answers={each}") for each in saved)
    assert (always, never) == (0, 1 / 2)
    assert 1 / 3 <= auto < never, "each third turn hits, but the first answers displace prompts"


@pytest.mark.slow
def test_a_virtual_replay_asks_for_no_answer(tmp_path):
    asked = chats(trace := tmp_path / "trace", 4, keeps=True)
    said = printed("replay", trace, "--virtual", "--tier=dram=1TiB", "--scales=1")
    assert said["hit_rate"] == planned(trace, 10_000)
    assert said["trace"]["blocks_asked"] == asked
