"""``kvlane bench gains --only-sessions`` and ``--only-gpu``, against stand-ins for vLLM."""

import json
import re
import shlex
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvlane.errors import ConfigError
from kvlane_tools.bench.peers import tiers
from kvlane_tools.command_line.bench import bench
from tests.support.engines import fake_openai_server

SESSIONS, REQUESTS = 4, 8


@pytest.fixture
def serve(tmp_path, monkeypatch):
    """Run the command without peers; the arguments name the connectors of both links."""
    monkeypatch.setattr(tiers, "CONNECTORS_FOLDER", tmp_path)
    requests = [{"hash_ids": [*range(blocks)], "out": 128} for blocks in (100, 140)]
    (trace := tmp_path / "trace").write_text(f"{json.dumps({'requests': requests})}\n" * SESSIONS)
    server = shlex.join([sys.executable, "-S", fake_openai_server.__file__])
    (python := tmp_path / "python").write_text(f'#!/bin/sh\nexec {server} "$@"\n')
    python.chmod(0o755)
    (model := tmp_path / "model").mkdir()

    def run(pcie="right", udp="right", part="--only-sessions", **changed):
        names = {"pcie": pcie, "udp": udp}
        monkeypatch.setattr(
            tiers.TierStarter, "kvlane", lambda _, link: tiers.Tier({"kv_connector": names[link]})
        )
        inputs = {"model": str(model), "engine_python": str(python), "sessions": str(trace)}
        inputs |= {"session_count": SESSIONS, "session_scale": 64, "session_rounds": 1, **changed}
        (path := tmp_path / "inputs.yaml").write_text(json.dumps(inputs))
        options = ["gains", part, "--rounds=1", "--json", f"--inputs={path}"]
        result = CliRunner().invoke(bench, options, catch_exceptions=False)
        assert not [log for log in model.iterdir() if Path("/proc", log.name).exists()]
        return json.loads(result.stdout)

    return run


@pytest.mark.slow
def test_all_sides_serve_the_same_sessions_and_a_missing_peer_names_its_remedy(serve, tmp_path):
    found = serve(session_rounds=2)["sessions"]
    computed = {
        name: [each["computed_tokens"] for each in side["rounds"]]
        for name, side in found["sides"].items()
    }
    (alone,), ideal = computed.pop("no tier"), SESSIONS * (100 + 140 - 96)
    assert alone > ideal
    assert list(computed.values()) == [[ideal, ideal]] * 3
    ours = found["sides"]["kvlane on pcie"]
    assert (ours["loaded_tokens"], ours["equal_answers"]) == (alone - ideal, 2 * REQUESTS)
    assert ours["rounds"][0]["processor_s"]["engine"] > 0
    assert list(found["not_run"]) == ["LMCache", "Mooncake"]
    assert "install-bench-peers --connectors" in found["not_run"]["LMCache"]
    shared = set()
    for log in (tmp_path / "model").iterdir():
        first, second = map(json.loads, log.read_text().splitlines()[-REQUESTS::SESSIONS])
        assert second["prompt"][:102] == first["prompt"] + first["answer"]
        own = {"port", "kv-transfer-config", "num-gpu-blocks-override"}
        shared.add(repr([pair for pair in first["options"].items() if pair[0] not in own]))
    assert len(shared) == 1


@pytest.mark.slow
def test_wrong_answers_fail_the_claims(serve):
    speed, cost, *_ = serve(pcie="wrong")["claims"]
    assert (speed["holds"], cost["holds"]) == ("no", "no")
    assert "answers differ from the ideal's" in speed["found"]


@pytest.mark.slow
def test_a_side_that_loads_nothing_or_dies_is_left_out(serve):
    found = serve(pcie="deaf", udp="dying", session_rounds=2)["sessions"]
    assert list(found["sides"]) == ["no tier", "ideal tier"]
    assert "loads nothing" in found["not_run"]["kvlane on pcie"]
    assert "last output" in found["not_run"]["kvlane on udp"]


def test_an_engine_that_does_not_start_is_quoted(serve, tmp_path):
    (tmp_path / "python").write_text("#!/bin/sh\necho no vllm here\n")
    speed, *_ = serve()["claims"]
    assert speed["how"] == "not run"
    assert "vLLM does not start; last output: no vllm here" in speed["workload"]


@pytest.mark.parametrize(("name", "cause"), [("gains", "name sessions"), ("ceiling", "No such")])
def test_only_sessions_is_refused_without_sessions(name, cause):
    result = CliRunner().invoke(bench, [name, "--only-sessions"])
    assert result.exit_code
    assert cause in f"{result.output} {result.exception}"


@pytest.mark.slow
@pytest.mark.parametrize(("connector", "share"), [("right", 94), ("deaf", 0)])
def test_the_gpus_rows_tell_how_much_each_side_has_loaded(serve, connector, share):
    hit, misses = serve(connector, part="--only-gpu", gpu_prompt_tokens=256)["claims"]
    assert re.findall(r"\((\d+) % loaded", hit["found"]) == ["0", f"{share}", "94"]
    assert "on a stand-in" in hit["workload"]
    assert {hit["holds"], misses["holds"]} <= {"yes", "no"}


@pytest.mark.slow
def test_the_gpus_rows_are_not_judged_without_kvlanes_side(serve):
    hit, misses = serve("dying", part="--only-gpu", gpu_prompt_tokens=256)["claims"]
    assert (hit["how"], misses["how"]) == ("not run", "not run")
    assert hit["workload"].startswith("kvlane not run")


def test_the_gpus_rows_refuse_a_python_without_a_gpu(serve):
    with pytest.raises(ConfigError, match="sees no GPU"):
        serve(part="--only-gpu", engine_python="/bin/false")
