"""Doctor, inventory and memory on an imitated /sys; secrets in bundles; the rates of top."""

from __future__ import annotations

import json
import os
import shutil
import socketserver
import subprocess
import zipfile
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import ANY

import pytest
from click.testing import CliRunner

from dpu_agent.base.memory_left import memory_left_bytes
from dpu_agent.config import AgentConfig, DeviceConfig
from dpu_agent.control.opi.inventory import read_inventory
from kvlane.base.settings.config import load_mapping
from kvlane.base.system.machine import machine_facts
from kvlane.kernels.native import symbols
from kvlane_tools.command_line.agent_report import AgentReport
from kvlane_tools.command_line.main import main
from kvlane_tools.command_line.top import view
from kvlane_tools.diagnosis.bundle import end_of_log, without_secrets
from kvlane_tools.diagnosis.checkup import examine
from kvlane_tools.diagnosis.findings import ExaminedMachine, Finding
from kvlane_tools.report.terminal import terminal_text

PORT = "sys/class/infiniband/mlx5_2/ports/1"
HEALTHY = {
    f"{PORT}/state": "4: ACTIVE",
    f"{PORT}/gids/3": "0000:0000:0000:0000:0000:ffff:c000:0207",
    f"{PORT}/gid_attrs/types/3": "RoCE v2",
    f"{PORT}/gid_attrs/ndevs/3": "sf0",
    "sys/class/infiniband/mlx5_0/ports/1/state": "1: DOWN",
    "sys/class/net/sf0/mtu": "9000",
    "sys/class/net/sf0/ecn/roce_np/enable/0": "1",
    "sys/kernel/mm/transparent_hugepage/enabled": "always [madvise] never",
    "proc/meminfo": "MemTotal:  9000000 kB\nMemAvailable:   8000000 kB",
    "dcb": "prio-pfc 0:on 1:off 2:off 3:off",
}


def lay_out(root: Path, files: dict[str, str]) -> Path:
    for name, text in (HEALTHY | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text + "\n")
    return root


def finding_of(check: str, root: Path, **options: object) -> Finding:
    config = AgentConfig(device=DeviceConfig("pyverbs", options))
    machine = ExaminedMachine(config, root, lambda *_: (root / "dcb").read_text().strip())
    return next(each for each in examine(machine) if each.check == check)


def test_each_named_port_is_checked(tmp_path: Path) -> None:
    name = PORT.split("/")[3]
    root = lay_out(tmp_path, {"sys/class/infiniband/other/ports/2/state": "1: DOWN"})
    config = AgentConfig(device=DeviceConfig("ibverbs", {"device": f"{name},other:2"}))
    findings = examine(ExaminedMachine(config, root, lambda *_: ""))
    assert [each.level for each in findings if each.check == "port"] == ["ok", "problem"]
    assert finding_of("RDMA devices", root, device=f"{name},absent").level == "problem"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("check", "file", "text", "level", "remedy"),
    [
        ("port", f"{PORT}/state", "1: DOWN", "problem", "cable"),
        ("GID", f"{PORT}/gid_attrs/types/3", "IB/RoCE v1", "problem", "IP address"),
        ("GID", f"{PORT}/gids/3", "fe80::1", "warning", "IP address"),
        ("MTU", "sys/class/net/sf0/mtu", "1500", "warning", "ip link set sf0 mtu"),
        ("PFC", "dcb", "prio-pfc 0:off 3:on", "warning", "dcb pfc set dev sf0"),
        ("PFC", "dcb", "", "note", "uplink"),
        ("ECN", "sys/class/net/sf0/ecn/roce_np/enable/0", "0", "warning", "tee /sys/class/net/sf0"),
        ("huge pages", "sys/kernel/mm/transparent_hugepage/enabled", "[never]", "warning", "echo"),
        ("memory", "proc/meminfo", "MemAvailable: 9 kB", "warning", "capacity_bytes"),
    ],
)
def test_a_fault_gets_its_remedy(
    check: str, file: str, text: str, level: str, remedy: str, tmp_path: Path
) -> None:
    assert finding_of(check, lay_out(tmp_path, {})).level == "ok"
    found = finding_of(check, lay_out(tmp_path, {file: text}))
    assert (found.level, remedy in found.remedy) == (level, True)


@pytest.mark.parametrize(
    ("dscp_map", "priority", "level"), [("", 3, "ok"), ("dscp-prio 24:3 26:5", 5, "warning")]
)
def test_pfc_and_ecn_are_judged_for_the_priority_of_the_traffic_class(
    dscp_map: str, priority: int, level: str, tmp_path: Path
) -> None:
    root = lay_out(tmp_path, {f"sys/class/net/sf0/ecn/roce_np/enable/{priority}": "0"})
    config = AgentConfig(device=DeviceConfig("ibverbs", {"traffic_class": 104}))

    def ask(*words: str) -> str:
        return "prio-pfc 0:off 3:on" if "pfc" in words else dscp_map

    found = {each.check: each for each in examine(ExaminedMachine(config, root, ask))}
    assert (found["PFC"].level, found["PFC"].found[-1]) == (level, str(priority))
    assert found["ECN"].remedy.endswith(f"enable/{priority}")


def test_infiniband_is_passed_over_unless_it_is_named(tmp_path: Path) -> None:
    other = "sys/class/infiniband/mlx5_0/ports/1"
    root = lay_out(tmp_path, {f"{other}/state": "4: ACTIVE", f"{other}/link_layer": "InfiniBand"})
    assert finding_of("port", root).found == "mlx5_2/1 is ACTIVE"
    for row, pkey in enumerate(["0xffff", "0x8000"]):
        lay_out(root, {f"{other}/pkeys/{row}": pkey})
    findings = [finding_of("InfiniBand", root, device="mlx5_0", pkey_index=row) for row in range(3)]
    assert [each.level for each in findings] == ["ok", "problem", "problem"]


def test_the_port_that_hosts_reach_is_checked(tmp_path: Path) -> None:
    first = "sys/class/infiniband/mlx5_0/ports/1"
    files = {"state": "4: ACTIVE", "gids/0": "fe80::1", "gid_attrs/types/0": "RoCE v2"}
    root = lay_out(tmp_path, {f"{first}/{name}": text for name, text in files.items()})
    assert finding_of("port", root).found.startswith("mlx5_2/1")
    assert finding_of("port", root, near="fe80::1").found.startswith("mlx5_0/1")


def test_the_named_device_and_gid_must_exist(tmp_path: Path) -> None:
    assert finding_of("RDMA devices", lay_out(tmp_path, {}), device="mlx5_9").level == "problem"
    assert finding_of("GID", tmp_path, gid_index=1).level == "problem"


def test_steps_without_their_library_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert levels_of("steps", tmp_path) == []
    monkeypatch.setattr(symbols, "_libcrypto", symbols._libcrypto.__wrapped__)
    monkeypatch.setattr("kvlane.kernels.native.symbols._LINKING_LIBCRYPTO", ())
    monkeypatch.setattr("kvlane.kernels.native.symbols._SYSTEM_LIBCRYPTOS", ())
    found = finding_of("steps", tmp_path)
    assert "aes-256-gcm" in found.found
    assert "libssl3" in found.remedy


@pytest.mark.parametrize(
    ("release", "flags", "levels"),
    [((3, 0), "vaes avx512f", ["note"]), ((3, 0), "vaes avx2", []), ((3, 5), "vaes avx512f", [])],
)
def test_an_openssl_that_is_slow_on_the_processor_is_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: object, flags: str, levels: list[str]
) -> None:
    monkeypatch.setattr("kvlane_tools.diagnosis.checkup.libcrypto_release", lambda: release)
    (tmp_path / "proc").mkdir()
    (tmp_path / "proc/cpuinfo").write_text(f"flags\t: aes {flags}\n")
    assert levels_of("OpenSSL", tmp_path) == levels


def levels_of(check: str, root: Path, **settings: object) -> list[str]:
    machine = ExaminedMachine(load_mapping(AgentConfig, settings), lay_out(root, {}), lambda *_: "")
    return [each.level for each in examine(machine) if each.check == check]


@pytest.mark.parametrize(("memory", "level"), [("host", "warning"), ("cuda", "ok")])
def test_an_hbm_tier_in_ordinary_memory_counts(memory: str, level: str, tmp_path: Path) -> None:
    hbm = {"capacity_bytes": "8GiB", "memory": memory}
    assert levels_of("memory", tmp_path, hbm=hbm) == [level]


@pytest.mark.parametrize(("names", "levels"), [("a", ["ok"]), ("ab", ["warning"] * 2)])
def test_directories_on_one_disk_share_its_room(
    names: str, levels: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    usage = shutil.disk_usage(tmp_path)._replace(free=20 << 30)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    for name in names:
        (tmp_path / name).mkdir()
    nvme = {"directories": ":".join(f"{tmp_path}/{n}" for n in names), "capacity_bytes": "16GiB"}
    assert levels_of("nvme", tmp_path, nvme=nvme) == levels


def test_a_problem_sets_the_exit_code(tmp_path: Path) -> None:
    (path := tmp_path / "agent.yaml").write_text(f"nvme: {{directories: '{tmp_path}/[red]'}}")
    result = CliRunner().invoke(main, ["doctor", f"--config={path}"])
    assert (result.exit_code, "[red]: No such file" in result.output) == (1, True)


def test_the_tightest_control_group_limits_the_memory(tmp_path: Path) -> None:
    files = {
        "proc/self/mountinfo": "1 1 0:1 / /g rw - cgroup2 none rw",
        "proc/self/cgroup": "0::/a/b",
    }
    files |= {"g/a/b/memory.max": "max", "g/a/memory.max": "900", "g/a/memory.current": "800"}
    assert memory_left_bytes(tmp_path) is None
    assert memory_left_bytes(lay_out(tmp_path, files | {"g/a/memory.stat": "active_file 5"})) == 105


def test_the_inventory_has_smbios_and_pci(tmp_path: Path) -> None:
    files = {"sys/class/dmi/id/sys_vendor": "Acme", "sys/bus/pci/devices/0:1/class": "0x020700"}
    found = read_inventory(lay_out(tmp_path, files))
    assert (found.system.vendor, found.pci[0].address, found.pci[0].subclass) == (
        "Acme",
        "0:1",
        "07",
    )
    assert found.memory.total_usable_bytes == 9000000 * 1024


@pytest.mark.parametrize(
    ("form", "secret"),
    [
        ("-----BEGIN EC PRIVATE KEY-----\n{}\n-----END EC PRIVATE KEY-----", "abc"),
        ("https://me:{}@host/", "a/@bc"),
        ("cluster.etcd: 'root:{}@10.0.0.1:2379' is not an endpoint", "a/@bc"),
        ("http://host/?key={}", "abc"),
        ("Authorization: Bearer {}", "abc"),
        ('"api_key": "{}"', "abc"),
        ("AWS_SECRET_ACCESS_KEY\t={}", "abc"),
        ("run --password {}", "abc"),
        ("{}", "A1b+" * 16),
        ("1 {}", "5e" * 32),
        ("1: {}", b64encode(bytes(range(224, 256))).decode()),
    ],
)
def test_a_secret_is_removed_and_its_neighbours_stay(form: str, secret: str) -> None:
    cleaned = without_secrets(f"block_tokens: 16\n{form.format(secret)}\nend")
    assert secret[-2:] not in cleaned
    assert (cleaned[:16], cleaned[-4:]) == ("block_tokens: 16", "\nend")


def test_a_bundle_needs_neither_agent_nor_settings_and_replaces_no_file(tmp_path: Path) -> None:
    words = [
        "support-bundle",
        *(f"--{name}={tmp_path}/{name}" for name in ("config", "log", "output")),
    ]
    assert [CliRunner().invoke(main, words).exit_code for _ in range(2)] == [0, 2]
    assert (tmp_path / "output").stat().st_mode & 0o777 == 0o600
    with zipfile.ZipFile(tmp_path / "output") as bundle:
        assert json.loads(bundle.read("versions.json"))["numba"]
        assert b"not found" in bundle.read("status.json.missing")


@pytest.mark.parametrize("function", ["", "mlx5_core.sf.2"])
def test_a_bundle_names_the_card_but_not_its_serial_number(tmp_path: Path, function: str) -> None:
    card, pci = tmp_path / "sys/class/infiniband/mlx5_2", tmp_path / "sys/devices/0000:03:00.0"
    for folder in card / "ports/1", pci / function, tmp_path / "usr/lib/aarch64-linux-gnu":
        folder.mkdir(parents=True)
    (card / "device").symlink_to(pci / function)
    (pci / "vpd").write_bytes(b"\x82\3\0BF3\x90\x13\0SN\4PN99PN\x09900-9D3B \x78")
    (card / "fw_ver").write_text("32.43.1014\n")
    (card / "ports/1/rate").write_text("400 Gb/sec (4X NDR)\n")
    (tmp_path / "usr/lib/aarch64-linux-gnu/libibverbs.so.1.14.56.1").touch()
    assert machine_facts(tmp_path) == {
        "processor": ANY,
        "processors": ANY,
        "linux": os.uname().release,
        "page_bytes": os.sysconf("SC_PAGE_SIZE"),
        "rdma_core": ["56.1"],
        "cards": {
            "mlx5_2": {
                "part_number": "900-9D3B",
                "board_id": "",
                "firmware": "32.43.1014",
                "link_speeds": {"1": "400 Gb/sec (4X NDR)"},
            }
        },
    }


def test_a_metrics_port_that_speaks_no_http_costs_only_its_part(tmp_path: Path) -> None:
    class NoHttp(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            while self.rfile.readline().strip():
                pass
            self.wfile.write(b"hello\n")

    with socketserver.TCPServer(("127.0.0.1", 0), NoHttp) as server, ThreadPoolExecutor() as pool:
        server.timeout = 60
        pool.submit(server.handle_request)
        settings = {
            "control": {"listen": "127.0.0.1:0"},
            "metrics": {"listen": f"127.0.0.1:{server.server_address[1]}"},
        }
        (tmp_path / "config").write_text(json.dumps(settings))
        words = [f"--{name}={tmp_path}/{name}" for name in ("config", "log", "output")]
        assert CliRunner().invoke(main, ["support-bundle", *words]).exit_code == 0
    with zipfile.ZipFile(tmp_path / "output") as bundle:
        assert b"check metrics.listen" in bundle.read("metrics.txt.missing")


def test_a_long_log_in_a_pipe_gives_its_last_whole_lines() -> None:
    with subprocess.Popen(["seq", "100000", "999999"], stdout=subprocess.PIPE) as log:
        lines = end_of_log(Path(f"/dev/fd/{log.stdout.fileno()}")).split()
    assert (len(lines[0]), lines[-1], len(lines) < 400_000) == (6, "999999", True)


def report(boot: str, uptime_ms: int, keys: int, found: int) -> AgentReport:
    agent = dict.fromkeys(("draining", "features", "kvlane_version", "version", "device"), "")
    namespace = {"name": "[b]", "sessions": 1, "keys_lacked": keys, "keys_retrieved": found}
    return AgentReport(
        agent | {"boot_id": boot, "uptime_ms": uptime_ms}, {}, {}, {}, [namespace], {}
    )


@pytest.mark.parametrize(("boot", "row"), [("same", "[b] 1 100 25.0%"), ("new", "[b] 1 75 50.0%")])
def test_top_shows_the_last_interval_also_after_a_restart(boot: str, row: str) -> None:
    shown = terminal_text(view(report("same", 2000, 100, 100), report(boot, 4000, 300, 150)))
    assert row in " ".join(shown.split())


def test_top_refuses_an_interval_that_is_no_number() -> None:
    result = CliRunner().invoke(main, ["top", "127.0.0.1:0", "--interval=nan"])
    assert (result.exit_code, "--interval" in result.output) == (2, True)
