"""``agent``, ``doctor`` and ``config show`` take the same settings, in every printed form."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_mapping, load_text
from kvlane_tools.command_line.main import main

FLAGS = (
    "--listen [::1]:0 --capacity 1MiB --block-bytes 64KiB --nvme blocks --nvme-capacity 2GiB "
    "--metrics 127.0.0.1:0 --trust 192.0.2.0/24 --set nvme.direct=off"
)
MEANT = {
    "control": {"listen": "[::1]:0"},
    "store": {"capacity_bytes": 1 << 20, "block_bytes": 1 << 16},
    "nvme": {"directories": "blocks", "capacity_bytes": 2 << 30, "direct": "off"},
    "metrics": {"listen": "127.0.0.1:0"},
    "security": {"trusted_networks": ["192.0.2.0/24"]},
}


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (path := tmp_path / "agent.yaml").write_text("store.policy: mq\ntenants.a.b.weight: 3\n")
    return path


def shown(*words: str) -> AgentConfig:
    done = CliRunner().invoke(main, ["config", "show", *words])
    assert done.exit_code == 0, done.output
    return load_text(AgentConfig, done.stdout, "shown")


def test_the_three_commands_read_the_flags_alike(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = [shown(*FLAGS.split())]
    for name, stand_in in {
        "agent.run_command": lambda config, **_: seen.append(config()),
        "doctor.examine": lambda machine: seen.append(machine.config) or [],
        "doctor._is_running": lambda _: False,
    }.items():
        monkeypatch.setattr(f"kvlane_tools.command_line.{name}", stand_in)
    for command in "agent", "doctor":
        assert CliRunner().invoke(main, [command, *FLAGS.split()]).exit_code == 0
    assert seen == [load_mapping(AgentConfig, MEANT)] * 3


@pytest.mark.parametrize("command", ["agent", "emulate", "doctor", "config show"])
@pytest.mark.parametrize(
    "mistake",
    [
        "--capacity 4",
        "--nvme-capacity 4 --nvme blocks",
        "--listen 50057",
        "--metrics 9464",
        "--trust nowhere",
        "--set store.capacity_bytes=4 --capacity 1GiB",
        "--set tenants.a={share:2}",
    ],
)
def test_an_error_names_the_wrong_flag(command: str, mistake: str) -> None:
    done = CliRunner().invoke(main, f"{command} --set data.workers=1 {mistake}".split())
    assert done.exit_code == 2
    assert done.stderr.startswith(f"Error: {mistake.split(maxsplit=1)[0]}: ")


def test_a_flag_is_blamed_before_the_file(file: Path) -> None:
    done = CliRunner().invoke(main, ["config", "show", f"--config={file}", "--capacity=4"])
    assert done.stderr.startswith("Error: --capacity: ")


@pytest.mark.parametrize(
    ("setting", "weight"), [("tenants.a.b.share=0.5", 3), ("tenants.a.b={share: 0.5}", 1)]
)
def test_set_changes_one_setting_of_a_tenant_or_all(file: Path, setting: str, weight: int) -> None:
    config = shown(f"--config={file}", "--set", setting, "--set=store.policy=arc")
    meant = {"store": {"policy": "arc"}, "tenants": {"a.b": {"share": 0.5, "weight": weight}}}
    assert config == load_mapping(AgentConfig, meant)


def test_set_takes_an_ipv6_endpoint_without_quotes() -> None:
    assert shown("--set", "control.listen=[::]:50057").control.listen == "[::]:50057"
