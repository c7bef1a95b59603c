"""The ports, options, settings and paths in deploy/ agree with the code."""

from __future__ import annotations

import re
import shlex
import subprocess
from dataclasses import fields, replace
from pathlib import Path

import click
import pytest
import yaml

from dpu_agent.config import AgentConfig, DeviceConfig
from dpu_agent.security.trust import require_named_callers
from kvlane.base.settings.config import load_file, load_mapping
from kvlane.limits import DEFAULT_CONTROL_PORT, ROCE_V2_UDP_PORT
from kvlane.transport.hardware.options import HardwareOptions
from kvlane.transport.verbs.backends import options_type
from kvlane_tools.command_line.agent import CannotStartError
from kvlane_tools.command_line.main import main
from tests.support.documents import section
from tests.support.repository import ROOT

DEPLOY = ROOT / "deploy"
MANUAL = (ROOT / "docs/deploy.md").read_text()
UNIT = (DEPLOY / "kvlane-agent.service").read_text()
CONTAINERFILE = (DEPLOY / "Containerfile").read_text()


def agent_config() -> AgentConfig:
    return load_file(AgentConfig, DEPLOY / "agent.yaml")


def unit_value(name: str) -> str:
    """The value of a setting that the unit has exactly once."""
    (value,) = re.findall(rf"^{name}=(.*)$", UNIT, re.M)
    return str(value)


def image_words(instruction: str) -> list[str]:
    """The words of an instruction of the Containerfile, plain or in exec form."""
    (rest,) = re.findall(rf"^{instruction} (.*)$", CONTAINERFILE, re.M)
    return re.findall(r'[^\[\]", ]+', rest)


def check_command(words: list[str]) -> None:
    """Fail unless ``words`` (``kvlane``, command, options) is a command line that exists."""
    assert Path(words[0]).name == "kvlane"
    command = main.get_command(click.Context(main), words[1])
    assert command is not None, f"kvlane has no command {words[1]}"
    known = {option for p in command.params for option in p.opts if isinstance(p, click.Option)}
    assert {word for word in words if word.startswith("-")} <= known


def test_example_configuration_is_the_default() -> None:
    config, default = agent_config(), AgentConfig()
    assert config.control == default.control
    assert config.security == default.security
    assert config.store == default.store
    assert config.sessions == default.sessions
    assert config.metrics == default.metrics
    assert config.events == default.events
    assert config.device == default.device


def test_example_for_rdma_devices_differs_in_the_device_alone() -> None:
    config = load_file(AgentConfig, DEPLOY / "agent-rdma.yaml")
    assert replace(config, device=DeviceConfig()) == AgentConfig()
    assert config.device.verbs == "pyverbs"
    assert load_mapping(options_type("pyverbs"), config.device.options) == HardwareOptions()
    assert set(config.device.options) == {field.name for field in fields(HardwareOptions)}


def test_the_drop_in_for_rdma_devices_lifts_what_the_unit_forbids() -> None:
    drop_in = (DEPLOY / "rdma.conf").read_text()
    assert unit_value("PrivateDevices") == "yes"
    assert "AF_NETLINK" in unit_value("RestrictAddressFamilies")
    assert "\nPrivateDevices=no\n" in drop_in
    assert "\nDeviceAllow=char-infiniband_verbs rw\n" in drop_in
    assert "\nDeviceAllow=/dev/infiniband/rdma_cm rw\n" in drop_in
    assert "\nAfter=modprobe@rdma_ucm.service\n" in drop_in, "a path is resolved at the start"


def test_ports_are_those_of_the_contract() -> None:
    config = agent_config()
    assert config.control.listen.endswith(f":{DEFAULT_CONTROL_PORT}")
    assert image_words("EXPOSE") == [f"{DEFAULT_CONTROL_PORT}/tcp"]
    assert f"TCP {DEFAULT_CONTROL_PORT}" in MANUAL


def test_no_file_takes_the_port_of_rdma_cards() -> None:
    taken = re.compile(rf"(:|[pP]ort: ){ROCE_V2_UDP_PORT}|{ROCE_V2_UDP_PORT}/udp")
    assert taken.search("listen=$(POD_IP):4791")
    files = [path for path in DEPLOY.rglob("*") if path.is_file()]
    assert not [path for path in files if taken.search(path.read_text())]


def test_the_printed_container_sees_its_callers_and_names_them() -> None:
    """The forwarder of a published port would lend its own rights to every caller."""
    for text in (CONTAINERFILE, MANUAL):
        ((options, command),) = re.findall(r"podman run (.*) (kvlane agent .*)", text)
        check_command(command.split())
        assert "--network host" in options
        assert "-p" not in options.split()
        assert f"--listen 0.0.0.0:{DEFAULT_CONTROL_PORT} --trust " in command


@pytest.mark.parametrize("page", ["deploy.md", "reference/deployment.md"])
def test_the_printed_edits_give_an_agent_that_serves_its_hosts(page: str, tmp_path: Path) -> None:
    text = (ROOT / "docs" / page).read_text()
    steps = re.findall(r"^sudo ((?:install|sed) .*/etc/kvlane/agent.yaml.*)", text, re.M)
    script = "\n".join(steps).replace("/etc/kvlane", str(tmp_path))
    subprocess.run(["sh", "-ec", script], cwd=ROOT, check=True)
    config = load_file(AgentConfig, tmp_path / "agent.yaml")
    assert config.control.listen == f"192.0.2.7:{DEFAULT_CONTROL_PORT}"
    assert config.security.trusted_networks == ("192.0.2.0/24",)
    require_named_callers(config.security, config.hosts_for_callers())


def test_the_printed_node_of_a_cluster_may_start() -> None:
    settings = re.findall(r"```yaml\n(.*?)```", (ROOT / "docs/cluster.md").read_text(), re.S)[0]
    config = load_mapping(AgentConfig, yaml.safe_load(settings))
    require_named_callers(config.security, config.hosts_for_callers())


def test_unit_starts_a_command_that_exists() -> None:
    words = shlex.split(unit_value("ExecStart"))
    check_command(words)
    assert words[2:] == ["--config", "/etc/kvlane/agent.yaml"]


def test_image_starts_and_asks_with_commands_that_exist() -> None:
    start = image_words("ENTRYPOINT") + image_words("CMD")
    check_command(start)
    assert start[-1] == image_words("COPY deploy/agent.yaml")[0]
    check = image_words(" +CMD")
    check_command(check)
    assert check[2:] == ["--config", start[-1]], "the agent may listen elsewhere than by default"


def test_unit_keeps_kernels_where_the_code_looks_for_them() -> None:
    assert unit_value("Environment") == f"KVLANE_CACHE_DIR=%C/{unit_value('CacheDirectory')}"
    assert "KVLANE_CACHE_DIR=/var/cache/kvlane" in CONTAINERFILE
    assert "KVLANE_CACHE_DIR" in (ROOT / "proto/kvlane/kernels/jit/folder.py").read_text()


def test_unit_is_confined_but_may_compile_and_pin_memory() -> None:
    assert unit_value("DynamicUser") == "yes"
    assert unit_value("LimitMEMLOCK") == "infinity"
    assert unit_value("Restart") == "always"
    assert unit_value("RestartPreventExitStatus") == str(CannotStartError.exit_code)
    assert unit_value("NoNewPrivileges") == "yes"
    assert not re.search(r"^MemoryDenyWriteExecute=", UNIT, re.M), "kernels could not be compiled"


def test_unit_waits_for_a_start_and_gives_a_stop_its_time() -> None:
    assert unit_value("Type") == "notify", "the agent tells when it serves"
    assert unit_value("TimeoutStartSec") == "infinity", "the first start compiles"
    assert int(unit_value("TimeoutStopSec")) * 1000 > 2 * AgentConfig().nvme.write_out_ms


def test_unit_gives_the_agent_folders_that_stay() -> None:
    folders = [f"/var/lib/{name}" for name in unit_value("StateDirectory").split()]
    assert unit_value("ProtectSystem") == "strict", "all others are read-only"
    for text in (section(MANUAL, "systemd"), (DEPLOY / "agent.yaml").read_text()):
        assert set(re.findall(r"/var/lib/[\w/]+\w", text)) == set(folders[1:])


def test_the_drop_in_for_devices_of_their_own_names_one_folder_for_one_user() -> None:
    drop_in = (DEPLOY / "nvme.conf").read_text()
    (folder,) = re.findall(r"^ReadWritePaths=(.*)$", drop_in, re.M)
    assert f"\nRequiresMountsFor={folder}\n" in drop_in
    assert f"-o {unit_value('User')} -g {unit_value('User')} {folder}\n" in drop_in
    assert folder in MANUAL


def test_image_does_not_run_as_root() -> None:
    (user,) = image_words("USER")
    assert user not in {"root", "0"}
    assert CONTAINERFILE.index("\nUSER ") > CONTAINERFILE.index("pip install")


def test_image_copies_everything_that_the_build_reads() -> None:
    copied = " ".join(re.findall(r"^COPY (?!--from)(.*) \S+$", CONTAINERFILE, re.M)).split()
    wanted = {"pyproject.toml", "README.md", "LICENSE", "proto"}
    assert wanted | {"dpu_agent", "host_driver", "emulator", "kvlane_tools"} <= set(copied)


@pytest.mark.parametrize("words", [["kvlane", "fly"], ["kvlane", "status", "--no-such-option"]])
def test_control_commands(words: list[str]) -> None:
    with pytest.raises(AssertionError):
        check_command(words)


def test_the_files_for_dpf_have_what_its_named_release_demands() -> None:
    text = (DEPLOY / "kubernetes/dpu-service.yaml").read_text()
    (release,) = re.findall(r"DPF \d+\.\d+", text)
    assert f"**NVIDIA {release}**" in (ROOT / "docs/reference/deployment.md").read_text()
    spec = yaml.safe_load(text)["spec"]
    is_privileged = spec["helmChart"]["values"]["securityContext"].get("privileged", False)
    assert spec["security"] == {"privileged": is_privileged}
    chart = yaml.safe_load((DEPLOY / "helm/kvlane/Chart.yaml").read_text())
    assert re.fullmatch(r">= \d+\.\d+", chart["annotations"]["dpu.nvidia.com/doca-version"])
