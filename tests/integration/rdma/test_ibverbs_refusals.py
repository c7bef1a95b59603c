"""The C libraries tell the reason of each call that they refuse."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.libraries import SOURCES
from emulator.ibverbs.server import DeviceServer
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import SOURCE, build_program, require_headers

REASONS = {
    "rsockets": "rsocket is refused: the emulated device has no rsockets",
    "join": "no multicast",
    "attach": "no multicast",
    "xrc_domain": "open_xrcd is refused: the emulated device has no XRC",
    "xrc_qp": "no XRC",
    "device_memory": "no device memory",
    "implicit": "no implicit regions",
    "unmapped": "the 8 bytes at 0x1000",
    "port": "no port 2",
    "elements": "num_sge is 33",
    "long_inline": "600 bytes are inline",
    "opcode": "no opcode 10",
    "inline_limit": "max_inline_data is 4096",
    "address": "no device has the address 192.0.2.1",
    "family": "AF_INET",
    "no_queue_pair": "no queue pair",
    "no_connection": "reject is refused",
    "option": "AFONLY",
}
PROBES = {"rsockets", "join", "attach", "xrc_domain", "xrc_qp", "device_memory", "implicit"}
PROBES |= {"inline_limit", "address", "no_connection", "option"}
_BARE_REFUSAL = re.compile(r"\b(?:kv_null\(|kv_minus_one\(|return |\? |: )(?:EINVAL|EOPNOTSUPP)\b")


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_headers()
    built = tmp_path_factory.mktemp("refusals") / "refusals"
    source = SOURCE.with_name("refusals.c")
    subprocess.run(["cc", source, "-lrdmacm", "-libverbs", "-o", built], check=True)
    return built


@pytest.fixture
def server(program: Path) -> Iterator[DeviceServer]:
    with DeviceServer(FabricConfig()) as running:
        yield running


@pytest.mark.parametrize("name", REASONS)
def test_a_refusal_keeps_its_errno_and_is_explained_once(
    server: DeviceServer, program: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(2):
        subprocess.run([program, name], env=server.environment(os.environ), check=True, timeout=120)
    told = server.findings.as_mapping()
    printed = [text.splitlines()[0] for text in caplog.messages if "refused" in text]
    (message,) = printed + server.findings.probes()
    assert REASONS[name] in message
    assert told["refused_calls"] == printed
    assert bool(printed) == bool(told["findings"]) == (name not in PROBES)


@pytest.mark.slow
@pytest.mark.parametrize("status", [0, 3])
def test_a_probe_is_printed_only_if_the_program_fails(program: Path, status: int) -> None:
    script = f"{program} xrc_qp && {program} xrc_qp && exit {status}"
    words = [sys.executable, "-m", "host_driver.cli.main", "run", "sh", "-c", script]
    done = subprocess.run(words, env=environment(), capture_output=True, text=True)
    assert (done.returncode, done.stderr.count("no XRC")) == (status, bool(status))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("more_reads_than_agreed", "read_depth"),
        ("attributes_without_state", "refused_call"),
        ("unset_poll_options", "refused_call"),
        ("invalidation_with_old_payload", "local_key"),
        ("long_datagram", "send_length"),
    ],
)
def test_the_default_device_takes_what_soft_roce_takes_and_a_card_does_not(
    tmp_path: Path, name: str, kind: str
) -> None:
    words, endings = [str(build_program("forgiven", tmp_path)), name], []
    for like in "soft-roce", "connectx":
        with DeviceServer(FabricConfig(like=like)) as server:
            done = subprocess.run(words, env=server.environment(os.environ), timeout=120)
        kinds = [each["kind"] for each in server.findings.as_mapping()["findings"]]
        endings.append((done.returncode, kinds))
    assert endings == [(0, ["refused_call"] if name == "long_datagram" else []), (1, [kind])]


def test_no_source_refuses_without_a_reason() -> None:
    assert _BARE_REFUSAL.search("return kv_null(EOPNOTSUPP);")
    assert [
        path.name for path in SOURCES.rglob("*.c") if _BARE_REFUSAL.search(path.read_text())
    ] == []
