"""A command imports only what it uses."""

import json

import pytest

from kvlane_tools.command_line.main import SUBCOMMANDS
from tests.support.backup.backups import disks, target_in
from tests.support.cluster.clusters import cluster_of
from tests.support.engines.model_configs import LLAMA_8B
from tests.support.repository import run_python

COMPILER = {"numba", "llvmlite"}
WITH_KERNELS = {"agent", "bench", "codec", "compile", "emulate", "fabric", "plan", "replay", "run"}
WITH_TRAFFIC = {"record"}
"""It fails without lookups, so a test of its own checks it."""
WITH_NIC_CHECKS = {"config", "doctor", "support-bundle"}
"""They load the NIC's backend, to check its options or to test it."""
USES = {
    "audit": "keygen audit.key",
    "backup": "create --config agent.yaml",
    "certs": "certs --agent 127.0.0.1",
    "clear": "--yes --config agent.yaml",
    "cluster": "status --config agent.yaml",
    "conversations": "list --config agent.yaml",
    "customer": "--help",
    "keys": "init --key-directory keys --master-key-file master.key",
    "size": "config.json",
    "status": "--config agent.yaml",
    "storage": "status --config agent.yaml",
    "top": "--count 1 --interval 0.1 --config agent.yaml",
}


def imported_by(words, folder, exit_code=0):
    program = ["-X", "importtime", "-m", "host_driver.cli.main", *words.split()]
    done = run_python(program, cwd=folder)
    assert done.returncode == exit_code, done.stderr[-1000:]
    modules = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert "click" in modules
    return modules


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    folder = tmp_path_factory.mktemp("agent")
    with cluster_of(1, *disks(folder / "files"), target_in(folder / "target")) as cluster:
        yield cluster.agents[0]


def test_every_command_is_checked_or_exempt():
    assert sorted([*USES, *WITH_KERNELS, *WITH_TRAFFIC, *WITH_NIC_CHECKS]) == sorted(SUBCOMMANDS)


def test_the_help_imports_no_large_library(tmp_path):
    assert not imported_by("--help", tmp_path) & {*COMPILER, "grpc", "numpy", "rich", "yaml"}


def test_the_help_of_the_agent_imports_no_compiler(tmp_path):
    assert not imported_by("agent --help", tmp_path) & COMPILER


def test_the_status_imports_no_numpy_no_emulator_and_only_listed_modules_of_the_agent(
    agent, tmp_path
):
    modules = imported_by(f"status {agent.control}", tmp_path)
    assert not modules & {"numpy", "emulator"}
    assert {name for name in modules if name.startswith("dpu_agent.")} == {
        "dpu_agent.base",
        "dpu_agent.base.hit_rate",
        "dpu_agent.base.report",
        "dpu_agent.base.report.hit_curve",
        "dpu_agent.base.report.tenants",
        "dpu_agent.base.report.trouble",
        "dpu_agent.base.report.units",
        "dpu_agent.base.tier_sizes",
        "dpu_agent.cluster",
        "dpu_agent.cluster.protocol",
        "dpu_agent.cluster.protocol.membership",
        "dpu_agent.cluster.protocol.membership.forgetting",
    }


@pytest.mark.slow
@pytest.mark.parametrize("command", USES)
def test_a_command_without_a_data_path_imports_no_compiler(command, agent, tmp_path):
    tenants = {"a": {"share": 0.5, "policy": "reuse"}}
    settings = {"control": {"listen": agent.control}, "tenants": tenants}
    (tmp_path / "agent.yaml").write_text(json.dumps(settings))
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_8B))
    assert not imported_by(f"{command} {USES[command]}", tmp_path) & COMPILER


@pytest.mark.slow
def test_a_recording_imports_no_compiler(agent, tmp_path):
    words = f"record trace.jsonl {agent.control} --duration-s 0.1"
    assert not imported_by(words, tmp_path, exit_code=1) & COMPILER
