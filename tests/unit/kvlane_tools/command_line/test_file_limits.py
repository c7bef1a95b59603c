"""Every reader of a user's file refuses one that is too long, endless or without a writer."""

from __future__ import annotations

import os
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from dpu_agent.config import AgentConfig
from dpu_agent.config.nvmeof import NvmeofConfig
from dpu_agent.nvmeof.target import read_chap_keys
from dpu_agent.security.audit_keys import read_public_key
from dpu_agent.security.audit_verify import verify_log
from dpu_agent.security.cluster_key_file import read_keys
from dpu_agent.security.policy import read_policy_file
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane import limits
from kvlane.base.settings.config import load_file
from kvlane.base.text.saved_files import UnreadableFileError, read_text
from kvlane.errors import KvlaneError
from kvlane.trace import read_trace
from kvlane_tools.bench.agent_sessions import read_sessions
from kvlane_tools.bench.gains.agents import compression
from kvlane_tools.bench.gains.sessions import read_traced_sessions
from kvlane_tools.bench.paced.pace import measured_model
from kvlane_tools.diagnosis.bundle import end_of_log
from kvlane_tools.fabric.scenario import scenario_text
from kvlane_tools.model_size.config_file import read_config
from kvlane_tools.planning.profile import load_profile

ZEROS = Path("/dev/zero")
Reader = Callable[[Path], object]
WHOLE: dict[str, Reader] = {
    "settings": lambda path: load_file(AgentConfig, path),
    "profile": lambda path: load_profile(str(path)),
    "policy": lambda path: read_policy_file(str(path)),
    "cluster keys": read_keys,
    "nvmeof keys": lambda path: read_chap_keys(NvmeofConfig(keys_file=str(path))),
    "audit key": read_public_key,
    "salt": lambda path: ConnectorSettings(target="there:1", salt_file=str(path)),
    "scenario": lambda path: scenario_text(str(path)),
    "model": lambda path: read_config(str(path)),
    "codec figures": lambda path: compression(str(path)),
    "paced steps": lambda path: measured_model(path, 1),
}
STREAMED: dict[str, Reader] = {
    "trace": lambda path: list(read_trace(path)),
    "sessions": read_sessions,
    "traced sessions": read_traced_sessions,
    "audit log": lambda path: verify_log([path], Ed25519PrivateKey.generate().public_key()),
}
RECORD = '{"timestamp": 0, "input_length": 9, "output_length": 8, "hash_ids": [0]}\n'


@pytest.fixture
def short_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_RECORD_CHARS", 1000)


@pytest.mark.slow
@pytest.mark.parametrize("name", WHOLE)
def test_a_whole_file_must_end(name: str, tmp_path: Path) -> None:
    (huge := tmp_path / "huge").touch()
    os.truncate(huge, 1 << 40)
    for path in huge, ZEROS:
        with pytest.raises(KvlaneError, match="longer than"):
            WHOLE[name](path)


@pytest.mark.parametrize("name", STREAMED)
@pytest.mark.usefixtures("short_records")
def test_a_streamed_record_must_end(name: str) -> None:
    with pytest.raises(KvlaneError, match="a record is longer than 1,000"):
        STREAMED[name](ZEROS)


@pytest.mark.parametrize("name", [*WHOLE, *STREAMED, "log"])
def test_a_pipe_without_a_writer_is_refused(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "WRITER_WAIT_S", 0)
    os.mkfifo(path := tmp_path / "file")
    with pytest.raises(KvlaneError, match="it is a pipe"):
        {**WHOLE, **STREAMED, "log": end_of_log}[name](path)


def test_a_policy_is_no_pipe_even_with_a_writer(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "file")
    with path.open("r+b", buffering=0), pytest.raises(KvlaneError, match="must be a file"):
        read_policy_file(str(path))


def test_a_log_must_end() -> None:
    with pytest.raises(KvlaneError, match="longer than 1GiB"):
        end_of_log(ZEROS)


@pytest.mark.parametrize(
    "text",
    ["[\n" + RECORD * 100 + "]", "hash_ids,a\n" + '"\n",' * 1000, RECORD + "\n" * 2000],
    ids=["document", "row of many lines", "blank lines"],
)
@pytest.mark.usefixtures("short_records")
def test_the_limit_of_a_trace_is_that_of_a_record(text: str, tmp_path: Path) -> None:
    (path := tmp_path / "trace").write_text(RECORD * 100)
    assert len(list(read_trace(path))) == 100
    path.write_text(text)
    with pytest.raises(KvlaneError, match="a record is longer"):
        list(read_trace(path))


def test_the_limit_holds_to_the_byte(tmp_path: Path) -> None:
    (path := tmp_path / "file").write_bytes(b"a" * 5000)
    assert read_text(path, 5000) == "a" * 5000
    with pytest.raises(UnreadableFileError, match="longer than"):
        read_text(path, 4999)


@pytest.mark.slow
@pytest.mark.usefixtures("short_records")
def test_a_tightly_packed_file_is_not_unpacked_whole(tmp_path: Path) -> None:
    with zstandard.open(path := tmp_path / "file.zst", "wb") as file:
        for _ in range(512):
            file.write(b"a" * (1 << 20))
    tracemalloc.start()
    try:
        with pytest.raises(KvlaneError, match="a record is longer"):
            list(read_trace(path))
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()
