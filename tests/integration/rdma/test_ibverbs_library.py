"""A C program uses single verbs of our libibverbs."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from ipaddress import IPv6Address
from pathlib import Path

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs import libraries
from emulator.ibverbs.context import can_reach
from emulator.ibverbs.device_files import device_files
from emulator.ibverbs.server import DeviceServer
from kvlane.errors import ConfigError
from tests.support.rdma.verbs_checks import CHECKS, build_checks
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_checks(tmp_path_factory.mktemp("checks"))


@pytest.fixture(params=["one device", "two devices", "bounced"])
def server(request: pytest.FixtureRequest, program: Path) -> Iterator[DeviceServer]:
    config = FabricConfig(devices=1 if request.param == "one device" else 2)
    with DeviceServer(config, bounces=request.param == "bounced") as running:
        yield running


def check(server: DeviceServer, program: Path, name: str, **more: str) -> None:
    environment = server.environment(os.environ) | more
    done = subprocess.run([program, name], env=environment, capture_output=True, timeout=120)
    assert (done.returncode, done.stderr.decode()) == (0, "")


def flowing(server: DeviceServer, program: Path) -> subprocess.Popen[bytes]:
    environment = server.environment(os.environ)
    process = subprocess.Popen([program, "endless"], env=environment, stdout=subprocess.PIPE)
    assert process.stdout.readline() == b"flowing\n"
    return process


def assert_all_released(server: DeviceServer) -> None:
    for port in server.ports:
        wait_until(lambda nic=port.nic: not nic.counters()["open_contexts"], 120)
        with port.engine() as engine:
            tables = engine.qps.table.in_use, engine.cqs.table.depth, engine.regions.table.key
            assert not any(column.any() for column in tables)


@pytest.mark.parametrize("name", CHECKS)
def test_verb(server: DeviceServer, program: Path, name: str) -> None:
    check(server, program, name)
    assert_all_released(server)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("name", ["bytes", "atomics_from_threads"])
def test_faults_change_no_byte(program: Path, name: str) -> None:
    faults = "drop=0.01,dup=0.01,reorder=0.01,corrupt=0.005"
    with DeviceServer(FabricConfig(faults=faults, seed=3)) as server:
        check(server, program, name)
        assert server.ports[0].nic.counters()["retransmitted_packets"] > 0


def test_a_path_mtu_above_the_ports_is_lowered_with_one_warning(
    program: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with DeviceServer(FabricConfig(mtu_bytes=1024)) as server:
        check(server, program, "batches")
    assert caplog.text.count("path_mtu 5 is out of range and counts as 3") == 1


@pytest.mark.slow
def test_the_library_has_no_warning_and_passes_the_sanitizers(tmp_path: Path) -> None:
    sanitize = ("-O0", "-fsanitize=address,undefined")
    program = build_checks(tmp_path, *sanitize)
    warn = ("-Wall", "-Wextra", "-Wno-unused-parameter", "-Werror")
    libraries.build_into(folder := tmp_path / "a folder", (*sanitize, *warn))
    base = {"ASAN_OPTIONS": "detect_leaks=0"}
    variables = libraries.loader_variables(sorted(folder.iterdir()), base)
    with DeviceServer(FabricConfig()) as server:
        for name in CHECKS:
            check(server, program, name, **variables)


def test_a_killed_program_leaves_nothing(server: DeviceServer, program: Path) -> None:
    with flowing(server, program) as process:
        process.kill()
    assert_all_released(server)
    check(server, program, "bytes")


@pytest.mark.slow
def test_a_stopped_program_delays_no_close_and_then_fails(
    server: DeviceServer, program: Path
) -> None:
    with flowing(server, program) as process:
        process.send_signal(signal.SIGSTOP)
        server.close()
        process.send_signal(signal.SIGCONT)
        assert process.wait(60) == 1


_PRINT_NAMES = """
import ctypes, sys
library = ctypes.CDLL(sys.argv[1])
for kind, count in ("wc_status", 22), ("event_type", 20), ("port_state", 6), ("node_type", 5):
    name_of = library[f"ibv_{kind}_str"]
    name_of.restype = ctypes.c_char_p
    print(*map(name_of, (-1, *range(count), 99)))
for rate in range(23):
    mult = library.ibv_rate_to_mult(rate)
    print(library.ibv_rate_to_mbps(rate), mult, library.mult_to_ibv_rate(mult))
"""


@pytest.mark.usefixtures("program")
def test_names_and_rates_are_those_of_the_systems_library() -> None:
    ours, theirs = (
        subprocess.check_output([sys.executable, "-c", _PRINT_NAMES, library], text=True)
        for library in (libraries.paths()[0], "libibverbs.so.1")
    )
    assert ours == theirs


@pytest.mark.usefixtures("program")
def test_shell_tools_find_the_device_files() -> None:
    script = """ls -l $0 /dev/infiniband >/dev/null; test -r $0/kvlane0/fw_ver
        find $0 -name state; grep -rh ACTIVE $0; readlink -e $0; cd $0; echo *"""
    root = "/sys/class/infiniband"
    with DeviceServer(FabricConfig()) as server:
        words, environment = ["bash", "-ec", script, root], server.environment(os.environ)
        done = subprocess.run(words, env=environment, capture_output=True, text=True)
    assert done.stderr == ""
    assert done.stdout == f"{root}/kvlane0/ports/1/state\n4: ACTIVE\n{root}\nkvlane0\n"


@pytest.mark.usefixtures("program")
def test_the_files_show_each_runs_own_gids_and_end_with_it() -> None:
    folder = "/sys/class/infiniband/kvlane0"
    words = [
        "sh",
        "-ec",
        f"cd {folder}; ls device/net; cat node_guid; cd ports/1/gids; cat $(ls -v)",
    ]
    with DeviceServer(FabricConfig()) as first, DeviceServer(FabricConfig()) as second:
        for server in first, second:
            environment = server.environment(os.environ)
            net, guid, *gids = subprocess.check_output(words, env=environment, text=True).split()
            (port,) = server.ports
            assert (net, guid) == (port.addresses.interface, "0200:6b76:6c00:0001")
            empty = [bytes(16)] * len(port.shown_gids)
            assert [IPv6Address(gid).packed for gid in gids] == port.shown_gids + empty
    assert not Path(environment["KVLANE_VERBS_FILES"]).exists()


@pytest.mark.usefixtures("program")
def test_the_files_of_a_killed_run_are_removed_by_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvlane.kernels.jit.folder.CACHE_DIR", tmp_path)
    with device_files([]) as alive:
        shutil.copytree(alive, f"{alive}-unlocked", symlinks=True)
        with device_files([]) as new:
            assert set(tmp_path.iterdir()) == {alive, new}


def test_the_probe_tells_reachable_memory_from_other() -> None:
    word = ctypes.c_int64(5)
    assert can_reach(os.getpid(), ctypes.addressof(word))
    assert word.value == 5
    assert not can_reach(os.getpid(), 0)


def test_a_missing_compiler_or_header_names_the_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ConfigError, match="apt install gcc libibverbs-dev"):
        libraries.build_into(tmp_path / "a", ["-nostdinc"])
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match=r"cc is missing.*apt install gcc"):
        libraries.build_into(tmp_path / "b")
