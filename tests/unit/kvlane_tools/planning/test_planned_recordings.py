"""Plans use the block size of a recording, and name what they assume."""

import json

import pytest
from click.testing import CliRunner

from kvlane_tools.command_line.main import main
from kvlane_tools.replay.recorded import RecordedRequest

VERSION_1 = (
    b'{"timestamp":0.0,"input_length":32,"output_length":0,"block_tokens":16,"hash_ids":[7,8]}\n'
)
BEFORE_ANY_BLOCK, VERSION_2 = map(RecordedRequest(0, 1, 16, [7, 8]).line, (0, 1 << 20))
PLAN, VIRTUAL = "plan --policies=lru --capacities=64MiB", "replay --virtual --tier=dram=64MiB"


def run(command, trace):
    return CliRunner().invoke(main, [*command.split(), "-"], input=trace)


@pytest.mark.parametrize(("option", "blocks"), [("", 64), ("--block-bytes=2MiB", 32)])
def test_capacities_hold_blocks_of_the_recorded_size_unless_one_is_given(option, blocks):
    trace = BEFORE_ANY_BLOCK + VERSION_2
    assert json.loads(run(f"{PLAN} {option} --json", trace).stdout)[0]["capacity_blocks"] == blocks
    said = json.loads(run(f"{VIRTUAL} {option} --policies=lru --json", trace).stdout)
    assert said["tiers"][0]["capacity_blocks"] == blocks


@pytest.mark.parametrize(
    ("command", "trace", "words"),
    [
        (VIRTUAL, VERSION_2, "1.0 MiB, as recorded. Times and operations assume Llama 3 70B"),
        (VIRTUAL, VERSION_1, "This plan assumes Llama 3 70B"),
        (PLAN, VERSION_2, "No model is assumed: a block has 1.0 MiB, as recorded"),
        (f"{PLAN} --block-bytes=2MiB", VERSION_1, "a block has 2.0 MiB, as given"),
    ],
)
def test_a_plan_of_either_version_names_its_model(command, trace, words):
    assert words in run(command, trace * 2).stdout


def test_a_recording_of_a_newer_release_is_refused():
    newer = json.dumps(json.loads(VERSION_2) | {"kvlane_recording": 3})
    assert "upgrade kvlane" in run(PLAN, newer).stderr


@pytest.mark.parametrize("command", [f"{PLAN} --json", f"{VIRTUAL} --policies=lru --json"])
def test_a_folder_gives_the_plan_of_its_files(tmp_path, command):
    files = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    for file in files:
        file.write_bytes(RecordedRequest(0, 1, 16, [1 << 50]).line(1 << 20))
    for traces in [tmp_path], files:
        result = CliRunner().invoke(main, [*command.split(), *map(str, traces)])
        assert '"hit_rate": 0.5' in result.stdout


@pytest.mark.parametrize("command", [VIRTUAL, "replay"])
def test_a_report_replaces_no_file_of_a_folder(tmp_path, command):
    (file := tmp_path / "a.jsonl").write_bytes(VERSION_2)
    result = CliRunner().invoke(main, [*command.split(), str(tmp_path), f"--report={file}"])
    assert "uses the file already" in result.stderr
