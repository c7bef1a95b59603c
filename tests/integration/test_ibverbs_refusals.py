"""The C libraries tell the reason of each call that they refuse."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from emulator.ibverbs.libraries import SOURCES
from emulator.ibverbs.server import DeviceServer
from emulator.pyverbs.config import FabricConfig
from tests.support.verbs_checks import SOURCE, require_headers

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
    "family": "AF_INET",
    "no_queue_pair": "no queue pair",
    "option": "AFONLY",
}
_BARE_REFUSAL = re.compile(r"\b(?:kv_null\(|kv_minus_one\(|return |\? |: )(?:EINVAL|EOPNOTSUPP)\b")


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_headers()
    built = tmp_path_factory.mktemp("refusals") / "refusals"
    source = SOURCE.with_name("refusals.c")
    subprocess.run(["cc", source, "-lrdmacm", "-libverbs", "-o", built], check=True)
    return built


@pytest.fixture(scope="module")
def server(program: Path) -> Iterator[DeviceServer]:
    with DeviceServer(FabricConfig()) as running:
        yield running


@pytest.mark.parametrize("name", REASONS)
def test_a_refusal_keeps_its_errno_and_is_explained_once(
    server: DeviceServer, program: Path, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    subprocess.run([program, name], env=server.environment(os.environ), check=True, timeout=120)
    (message,) = (line for line in caplog.messages if "refused" in line)
    assert REASONS[name] in message


def test_no_source_refuses_without_a_reason() -> None:
    assert _BARE_REFUSAL.search("return kv_null(EOPNOTSUPP);")
    assert [
        path.name for path in SOURCES.rglob("*.c") if _BARE_REFUSAL.search(path.read_text())
    ] == []
