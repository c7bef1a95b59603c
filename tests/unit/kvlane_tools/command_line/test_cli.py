"""The ``kvlane`` command: help without imports, errors without tracebacks, exit codes."""

from __future__ import annotations

import re
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import click
import pytest
from click.testing import CliRunner, Result

from dpu_agent.config import AgentConfig
from dpu_agent.runtime.devices import devices_of
from kvlane.base.settings.config import load_text
from kvlane.errors import ConfigError, TransferError
from kvlane_tools.command_line.access import NamedAgent
from kvlane_tools.command_line.main import GROUPS, SUBCOMMANDS, main
from kvlane_tools.command_line.replay import driver_config, full_target
from kvlane_tools.replay.workload import Workload, available_memory_bytes, capacity_bytes
from tests.support.repository import ROOT, run_python


def kvlane(*args: str) -> Result:
    return CliRunner().invoke(main, args)


@pytest.fixture
def broken(monkeypatch: pytest.MonkeyPatch) -> None:
    """More subcommands: two fail with errors of ours, one is interrupted, one prints."""

    @click.command()
    def fail() -> None:
        raise TransferError("the cable\n  was pulled")

    @click.command()
    def interrupt() -> None:
        raise KeyboardInterrupt

    @click.command()
    def hostile() -> None:
        raise TransferError("no model a\x1b[2J\u202eb [/x] 模")

    @click.command()
    def tell() -> None:
        click.echo("é 模")

    commands = {command.name: command for command in (fail, interrupt, hostile, tell)}
    monkeypatch.setattr(main, "get_command", lambda ctx, name: commands[name])


def test_help_says_what_there_is() -> None:
    result = kvlane("--help")
    assert result.exit_code == 0
    for title, group in GROUPS.items():
        lines = "".join(f"  {name:14}  {summary}\n" for name, summary in group.items())
        assert f"\n{title}:\n{lines}" in result.stdout
    assert re.findall(r"^ +kvlane (\w+)", result.stdout, re.M)[0] == "agent"


def test_help_imports_no_subcommand() -> None:
    script = (
        "import sys; from click.testing import CliRunner;"
        "from kvlane_tools.command_line.main import main;"
        "assert CliRunner().invoke(main, ['--help']).exit_code == 0;"
        "late = ('dpu_agent', 'emulator', 'host_driver.cli.', 'kvlane_tools');"
        "early = ('kvlane_tools.command_line.main', 'kvlane_tools.command_line', 'kvlane_tools');"
        "found = [m for m in sys.modules if m.startswith(late) and m not in early];"
        "print(found)"
    )
    run = run_python(["-c", script], cwd=ROOT)
    assert run.stdout.strip() == "[]", run.stderr


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_subcommand_can_be_imported_and_explains_itself(name: str) -> None:
    result = kvlane(name, "--help")
    assert result.exit_code == 0, result.output
    assert result.stdout.startswith(f"Usage: kvlane {name} ")


@pytest.mark.parametrize(("line", "word"), [("ag", "agent"), ("agent --nvme-c", "--nvme-capacity")])
def test_a_shell_completes_commands_and_flags(line: str, word: str) -> None:
    asked = {"COMP_WORDS": f"kvlane {line}", "COMP_CWORD": str(len(line.split()))}
    done = CliRunner().invoke(main, env={"_KVLANE_COMPLETE": "bash_complete", **asked})
    assert done.stdout == f"plain,{word}\n"


def test_an_unknown_subcommand_is_a_usage_error() -> None:
    result = kvlane("rplay")
    assert result.exit_code == 2
    assert "No such command 'rplay'" in result.stderr


def test_version() -> None:
    try:
        installed = version("kvlane")
    except PackageNotFoundError:
        pytest.skip("the version is that of the installed distribution, and none is installed")
    assert kvlane("--version").stdout == f"kvlane, version {installed}\n"


@pytest.mark.usefixtures("broken")
def test_an_error_is_one_line_on_stderr_and_exit_code_2() -> None:
    result = kvlane("fail")
    assert result.exit_code == 2
    assert result.stderr == "Error: the cable was pulled\n"
    assert result.stdout == ""


@pytest.mark.usefixtures("broken")
def test_a_users_text_in_an_error_stays_text() -> None:
    result = kvlane("hostile")
    assert result.stderr == "Error: no model a\\x1b[2J\\u202eb [/x] 模\n"


def test_a_users_text_in_a_wrong_command_line_stays_text() -> None:
    result = kvlane("status", "--a\x1b[2J")
    assert result.exit_code == 2
    assert "\x1b" not in result.stderr
    assert "--a\\x1b[2J" in result.stderr


@pytest.mark.usefixtures("broken")
def test_a_terminal_that_lacks_a_letter_gets_an_escape() -> None:
    result = CliRunner(charset="latin-1").invoke(main, ["tell"])
    assert result.exit_code == 0, result.output
    assert result.stdout_bytes == b"\xe9 \\u6a21\n"


@pytest.mark.usefixtures("broken")
def test_debug_shows_where_an_error_came_from() -> None:
    result = kvlane("--debug", "fail")
    assert result.exit_code == 2
    assert "Traceback (most recent call last)" in result.stderr
    assert result.stderr.endswith("Error: the cable was pulled\n")


@pytest.mark.usefixtures("broken")
def test_ctrl_c_ends_with_130_and_no_traceback() -> None:
    result = kvlane("interrupt")
    assert result.exit_code == 130
    assert "Traceback" not in result.output


def test_config_show_prints_a_documented_file_that_loads_again(tmp_path: Path) -> None:
    shown = kvlane("config", "show")
    assert shown.exit_code == 0
    assert "# " in shown.stdout
    assert "  #block_bytes: 0" in shown.stdout
    path = tmp_path / "agent.yaml"
    path.write_text(shown.stdout.replace("  #block_bytes: 0", "  block_bytes: 64KiB"))
    again = kvlane("config", "show", "--config", str(path))
    assert again.stdout == path.read_text()


def test_the_shown_defaults_set_no_value() -> None:
    lines = kvlane("config", "show").stdout.splitlines()
    assert all(line.endswith(":") for line in lines if not line.lstrip().startswith("#"))


def test_the_shown_defaults_keep_the_transports_and_open_no_emulated_nic() -> None:
    config = load_text(AgentConfig, kvlane("config", "show").stdout, "shown")
    assert config.transports() == AgentConfig().transports()
    assert devices_of(config) == [("tcp", {}), ("shm", {})]


def test_the_agent_takes_the_sizes_that_kvlane_size_prints() -> None:
    result = kvlane("agent", "--capacity", "1MiB", "--block-bytes", "2MiB")
    assert "(1048576) must hold at least one block of store.block_bytes (2097152)" in result.stderr


def test_config_show_names_what_is_wrong_in_a_file(tmp_path: Path) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text("store:\n  capacity: 1GiB\n")
    result = kvlane("config", "show", "--config", str(path))
    assert result.exit_code == 2
    assert f"Error: {path}: store.capacity is an unknown key" in result.stderr


def test_config_show_documents_the_settings_of_the_nic(tmp_path: Path) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text("device:\n  options:\n    listen: 127.0.0.1:4791\n")
    lines = kvlane("config", "show", "--config", str(path)).stdout.splitlines()
    at = lines.index("  options:")
    shown = lines[at + 1 : lines.index("store:")]
    assert "    listen: 127.0.0.1:4791" in shown
    assert "    #mtu_bytes: 0" in shown
    assert any(line.startswith("    # Largest path MTU") for line in shown)


@pytest.mark.parametrize(
    ("options", "says"),
    [
        ("lissten: 127.0.0.1:1", "device.options: lissten is an unknown key"),
        ("mtu_bytes: 1500", "mtu_bytes: no path MTU of 1500"),
        ("faults: gremlins=1", "'gremlins' is unknown"),
    ],
)
def test_config_show_refuses_what_the_nic_would_refuse(
    tmp_path: Path, options: str, says: str
) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text(f"device:\n  options:\n    {options}\n")
    result = kvlane("config", "show", "--config", str(path))
    assert (result.exit_code, result.stdout) == (2, "")
    assert f"Error: {path}: " in result.stderr
    assert says in result.stderr


@pytest.mark.parametrize(
    ("listen", "target"),
    [
        ("192.0.2.7:50058", "192.0.2.7:50058"),
        ("0.0.0.0:50057", "127.0.0.1:50057"),
        ("'[::]:50057'", "[::1]:50057"),
        ("'[2001:db8::7]:50057'", "[2001:db8::7]:50057"),
    ],
)
def test_status_asks_where_the_agents_configuration_says(
    tmp_path: Path, listen: str, target: str
) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text(f"control:\n  listen: {listen}\n")
    assert NamedAgent(None, path, "").access() == (target, "")


def test_status_cannot_ask_at_a_port_that_is_not_written(tmp_path: Path) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text("control:\n  listen: 127.0.0.1:0\n")
    result = kvlane("status", "--config", str(path))
    assert result.exit_code == 2
    assert "name the TARGET" in result.stderr


def test_status_takes_a_target_or_a_configuration(tmp_path: Path) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text("control:\n  listen: 127.0.0.1:1\n")
    asked = kvlane("status", "--config", str(path))
    assert asked.exit_code == 2
    assert "127.0.0.1:1" in asked.stderr
    both = kvlane("status", "127.0.0.1:2", "--config", str(path))
    assert both.exit_code == 2
    assert "no kvlane agent answers at 127.0.0.1:2 " in both.stderr


@pytest.mark.parametrize(
    ("args", "says"),
    [
        (["status", "nowhere"], "'nowhere' is not an endpoint"),
        (["replay", "--block-bytes", "100"], "block bytes must be a multiple of 8"),
        (["replay", "--target", "127.0.0.1:1", "--capacity-gib", "2"], "--capacity-gib is for"),
        (["replay", "--target", "nowhere"], "'nowhere' is not an endpoint"),
        (["replay", "--capacity-gib", "nan"], "--capacity-gib must be above 0"),
        (["replay", "--capacity-gib", "inf"], "--capacity-gib must be above 0"),
        (["replay", "--capacity-gib", "-inf"], "--capacity-gib must be above 0"),
        (["replay", "--capacity-gib", "1e300"], "--capacity-gib must be above 0"),
        (["replay", "--capacity-gib", "0"], "--capacity-gib must be above 0"),
    ],
)
def test_what_cannot_be_done_is_said_in_one_line(args: list[str], says: str) -> None:
    result = kvlane(*args)
    assert result.exit_code == 2
    assert result.stderr.startswith("Error: ")
    assert says in result.stderr
    assert result.stderr.count("\n") == 1


def test_status_of_an_agent_that_is_not_there_is_one_line() -> None:
    result = kvlane("status", "127.0.0.1:1")
    assert result.exit_code == 2
    assert result.stderr.startswith("Error: ")
    assert "127.0.0.1:1" in result.stderr


CHAT = Workload(trace=None, limit=20, seed=1)


def test_a_private_emulated_agent_gets_slots_of_the_payloads_size() -> None:
    half = full_target("emulated:", 0.5, 4096, CHAT)
    assert half == "emulated:?capacity=536870912&block_bytes=4096"
    assert full_target("10.0.0.1:50057", None, 64, CHAT) == "10.0.0.1:50057"
    with pytest.raises(ConfigError, match="capacity"):
        full_target("emulated:?capacity=1GiB", 2.0, 64, CHAT)


def test_by_default_a_private_emulated_agent_has_room_for_every_block(tmp_path: Path) -> None:
    trace = tmp_path / "trace.jsonl"
    line = '{"timestamp": 0, "input_length": 9, "output_length": 1, "hash_ids": %s}\n'
    trace.write_text("".join(line % ids for ids in ([1, 2, 3], [1, 2, 4], [9] * 50)))
    for limit, blocks in ((None, 5), (2, 4)):
        target = full_target("emulated:", None, 64, Workload(trace, limit, 1))
        assert target == f"emulated:?capacity={blocks * 64}&block_bytes=64"


def test_default_capacity_leaves_half_of_the_memory_and_holds_a_block() -> None:
    assert capacity_bytes(10, 64, available_bytes=1 << 20) == 640
    assert capacity_bytes(10, 64, available_bytes=600) == 4 * 64
    assert capacity_bytes(10, 64, available_bytes=0) == 64
    assert capacity_bytes(0, 64, available_bytes=1 << 20) == 64
    assert available_memory_bytes() > 1 << 20


def test_options_of_the_nic_go_to_the_hosts_own_nic() -> None:
    config = driver_config("drop=0.01", 7, 5, "192.0.2.9:4791", 1024)
    assert config.device_options == {
        "faults": "drop=0.01",
        "seed": 7,
        "mtu_bytes": 1024,
        "listen": "192.0.2.9:4791",
    }
    assert config.queue_depth == 5


def test_the_nic_chooses_address_and_mtu_that_nobody_gives() -> None:
    options = driver_config("", 7, 5, None, 0).device_options
    assert "listen" not in options
    assert options["mtu_bytes"] == 0


def test_an_unknown_benchmark_points_to_the_studies() -> None:
    assert "make bench" in kvlane("bench", "latency").stderr


@pytest.mark.parametrize("rounds", ["0", "-1"])
def test_a_benchmark_without_rounds_is_a_usage_error(rounds: str) -> None:
    result = kvlane("bench", "ceiling", "--rounds", rounds)
    assert result.exit_code == 2
    assert "Usage: kvlane bench" in result.stderr
    assert "--rounds" in result.stderr
