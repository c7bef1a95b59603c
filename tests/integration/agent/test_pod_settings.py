"""An agent with TLS, SSDs and a cluster, whose settings all commands find in the environment."""

from __future__ import annotations

import json
import signal
import zipfile
from contextlib import ExitStack
from pathlib import Path

import pytest
from click.testing import CliRunner

from kvlane.control.tls import make_certificates
from kvlane_tools.command_line.main import main
from kvlane_tools.ports import reserved_port
from tests.support.agent_process import spawn
from tests.support.ports import held_address

FILE = """
store: {capacity_bytes: 1MiB, block_bytes: 16KiB, policy: lfu}
nvme: {capacity_bytes: 64MiB, segment_bytes: 4MiB}
offload: {pipeline: aes-256-gcm}
control: {drain_ms: 1}
"""


def run(*words: str) -> str:
    result = CliRunner().invoke(main, words)
    assert result.exit_code == 0, (result.output, result.exception)
    return result.stdout


@pytest.mark.slow
def test_commands_find_the_pods_agent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (path := Path("agent.yaml")).write_text(FILE)
    Path("ssd").mkdir()
    make_certificates("tls", ["127.0.0.1"], [])
    run("cluster", "keygen", "cluster.keys")
    with ExitStack() as undo:
        ports = "control.listen", "control.health_listen", "metrics.listen"
        settings = {name: undo.enter_context(held_address()) for name in ports} | {
            "cluster.listen": f"127.0.0.1:{undo.enter_context(reserved_port())}",
            "cluster.key_file": "cluster.keys",
            "security.tls_directory": "tls/agent",
            "nvme.directories": tmp_path / "ssd",
            "offload.key_directory": "keys",
            "offload.master_key_file": "master.key",
            "store.policy": "clock",
            "store.capacity_bytes": "2MiB",
            "control.drain_ms": 2,
        }
        monkeypatch.setenv("KVLANE_CONFIG", str(path))
        monkeypatch.setenv("KVLANE_SET", "".join(f"{n}={v}\n" for n, v in settings.items()))
        run("keys", "init")
        assert "policy: clock" in run("config", "show")
        assert "policy: clock" not in run("config", "show", "--config=/dev/null")
        words = "agent", "--set=store.capacity_bytes=3MiB"
        agent = undo.enter_context(spawn(*words, module="kvlane_tools.command_line.main"))
        undo.callback(agent.kill)
        assert any("serving at" in line for line in agent.stderr)
        assert json.loads(run("status", "--wait", "--json"))["store"]["capacity_bytes"] == 3 << 20

        found = {each["check"]: each["level"] for each in json.loads(run("doctor", "--json"))}
        assert (found["agent"], found["TLS"], "address" in found) == ("ok", "ok", False)
        run("support-bundle", f"--log={path}")
        with zipfile.ZipFile("kvlane-support.zip") as bundle:
            assert [name for name in bundle.namelist() if name.endswith(".missing")] == []

        path.write_text(FILE.replace("drain_ms: 1", "drain_ms: 3") + "data: {spin_us: 7}")
        agent.send_signal(signal.SIGHUP)
        assert next(x for x in agent.stderr if "reload" in x).endswith("changed: data.spin_us\n")

        path.write_text("store: {of_a_later_release: 1}")
        assert json.loads(run("status", "--json"))["agent"]["draining"] is False
        run("cluster", "leave", "--if-surplus")
