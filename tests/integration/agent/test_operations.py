"""An operator reloads, probes, watches and stops real agents."""

from __future__ import annotations

import json
import signal
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest
from click.testing import CliRunner
from grpc_health.v1 import health_pb2, health_pb2_grpc

import host_driver
from host_driver.integrations.key_batches import keys_by_root
from kvlane.customers import BY_SALT, customer_suffix
from kvlane.errors import OverQuotaError
from kvlane.opi.v1 import lifecycle_pb2, lifecycle_pb2_grpc
from kvlane_tools.command_line.main import main
from tests.support.agent.metrics_page import scrape
from tests.support.agent_process import spawn
from tests.support.cluster.clusters import cluster_of, host_of, keys_of, retrieved, store
from tests.support.ports import held_address
from tests.support.waiting import wait_until


class FileAgent:
    """``kvlane agent`` with a file, and a host of the tenant "a"."""

    def __init__(self, folder: Path, undo: ExitStack, **sections: Any) -> None:
        self.control, self.health, self.metrics = (
            undo.enter_context(held_address()) for _ in "123"
        )
        self.path = folder / "agent.yaml"
        self.write(**sections)
        words = "agent", f"--config={self.path}", f"--set=control.health_listen={self.health}"
        words += ("--set=store.block_bytes=16KiB",)  # without it, the file is invalid
        self.process = undo.enter_context(spawn(*words, module="kvlane_tools.command_line.main"))
        undo.callback(self.process.kill)
        assert any("serving at" in line for line in self.process.stderr)
        tenant = host_driver.Namespace(name="a")
        self.dpu = undo.enter_context(host_driver.connect_sync(self.control, namespace=tenant))

    def write(self, share: float = 0.25, **sections: Any) -> None:
        settings = {
            "control": {"listen": self.control, "drain_ms": 60_000},
            "metrics": {"listen": self.metrics},
            "store": {"capacity_bytes": "1MiB", "block_bytes": "2MiB"},
            "tenants": {"a": {"share": share}},
        }
        self.path.write_text(json.dumps(settings | sections))

    def reload(self, **changes: Any) -> str:
        self.write(**changes)
        self.process.send_signal(signal.SIGHUP)
        return next(line for line in self.process.stderr if "runtime.reload" in line)

    def share_blocks(self) -> float:
        return scrape(self.metrics).value(
            "kvlane_tenant_share_blocks", namespace="a", tier="memory"
        )

    def run(self, *words: str) -> str:
        result = CliRunner().invoke(main, words)
        assert result.exit_code == 0, (result.output, result.exception)
        return result.output


@pytest.fixture
def agent(tmp_path: Path) -> Iterator[FileAgent]:
    with ExitStack() as undo:
        yield FileAgent(tmp_path, undo)


def test_a_reload_changes_all_settings_or_none(agent: FileAgent) -> None:
    for wrong, cause in ({"workers": 3}, "cannot change data.workers"), ({"x": 1}, "unknown key"):
        assert cause in agent.reload(share=0.5, data=wrong)
        assert agent.share_blocks() == 16
        assert cause in agent.run("status", agent.control)
        assert scrape(agent.metrics).value("kvlane_condition", condition="reload_refused") == 1
    agent.path.write_text("")
    agent.process.send_signal(signal.SIGHUP)
    assert "is empty now" in next(line for line in agent.process.stderr if "runtime.reload" in line)
    impatient = {"max_wait_ms": 0}
    logged = agent.reload(tenants={"a": {"share": 0.5, "gb_per_s": 1e-6}}, fairness=impatient)
    assert "changed: tenants.a.share, tenants.a.gb_per_s, fairness.max_wait_ms" in logged
    assert agent.share_blocks() == 32
    assert "reload_refused" not in agent.dpu.stats().conditions
    store(agent.dpu, keys_of(1, 8))
    with pytest.raises(OverQuotaError):
        store(agent.dpu, keys_of(2, 1))
    agent.reload(tenants={"a": {"share": 0.25, "gb_per_s": 100}}, fairness=impatient)
    assert all(retrieved(agent.dpu, keys_of(1, 8)))


@pytest.mark.slow
def test_a_reload_changes_the_limits_of_customers(tmp_path: Path) -> None:
    def tenants(nbytes: int) -> dict[str, Any]:
        return {
            "a": {"share": 0.5, "customer_stored_bytes": nbytes, "customer_share_bytes": nbytes}
        }

    names = [bytes([n]) * 32 + customer_suffix("a", "salt") for n in range(2)]
    keys, block = keys_by_root([bytes(32)], names)[0], np.ones((1, 16 << 10), np.uint8)
    namespace = host_driver.Namespace(name=f"a/model{BY_SALT}")
    with ExitStack() as undo:
        agent = FileAgent(tmp_path, undo, tenants=tenants(block.nbytes))
        dpu = undo.enter_context(host_driver.connect_sync(agent.control, namespace=namespace))
        assert dpu.store(keys[:1], block).ok.all()
        with pytest.raises(OverQuotaError):
            dpu.store(keys[1:], block)
        assert "reloaded" in agent.reload(tenants=tenants(2 * block.nbytes))
        assert dpu.store(keys[1:], block).ok.all()
        assert list(dpu.stats().tenants[0].blocks) == [2]
        assert "customer_stored_bytes from or to 0" in agent.reload(tenants=tenants(0))


@pytest.mark.slow
def test_sigterm_lets_a_waiting_command_finish(agent: FileAgent) -> None:
    agent.reload(tenants={"a": {"share": 0.25, "gb_per_s": 1e-5}}, fairness={"max_wait_ms": 60_000})
    store(agent.dpu, keys_of(1, 1))
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(store, agent.dpu, keys_of(2, 1))
        wait_until(
            lambda: waiting.done() or scrape(agent.metrics).value("kvlane_commands_in_flight")
        )
        agent.process.terminate()
        waiting.result()
    assert agent.process.wait() == 0


@pytest.mark.slow
def test_a_stopping_member_hands_its_blocks_over() -> None:
    with cluster_of(2, "--set=cluster.handover_ms=60000") as cluster:
        leaving, staying = cluster.agents
        with host_of(leaving) as dpu:
            store(dpu, keys := keys_of(1, 100))
        leaving.process.terminate()
        assert leaving.process.wait() == 0
        with host_of(staying) as dpu:
            assert all(retrieved(dpu, keys))


@pytest.mark.slow
def test_a_drained_agent_is_alive_but_not_ready(agent: FileAgent) -> None:
    with grpc.insecure_channel(agent.health) as probes, grpc.insecure_channel(agent.control) as api:

        def states() -> list[bool]:
            check = health_pb2_grpc.HealthStub(probes).Check
            answers = [check(health_pb2.HealthCheckRequest(service=s)) for s in ("liveness", "")]
            pong = lifecycle_pb2_grpc.HeartbeatServiceStub(api).Ping(lifecycle_pb2.PingRequest())
            return [*(each.status == each.SERVING for each in answers), pong.healthy]

        drain = "/kvlane.control.v1.AgentService/Drain"
        with pytest.raises(grpc.RpcError, match="UNIMPLEMENTED"):
            probes.unary_unary(drain)(b"")
        assert states() == [True, True, True]
        api.unary_unary(drain)(b"")
        assert states() == [True, False, False]


@pytest.mark.slow
def test_top_and_a_bundle_show_the_agent(agent: FileAgent, tmp_path: Path) -> None:
    store(agent.dpu, keys_of(1, 3))
    assert agent.run("top", agent.control, "--interval=0.1", "--count=2").count("by 3 blocks;") == 2
    agent.write(store={}, tracing={"endpoint": "https://me:hunter2@collector.example"})
    (log := tmp_path / "log").write_bytes(b"started \xff\npassword: hunter2\n")
    agent.run("support-bundle", f"--config={agent.path}", f"--log={log}", f"--output={log}.zip")
    with zipfile.ZipFile(f"{log}.zip") as bundle:
        parts = {name: bundle.read(name).decode() for name in bundle.namelist()}
    assert json.loads(parts["status.json"])["store"]["blocks"] == 3
    assert json.loads(parts["doctor.json"])
    assert "kvlane_sessions 1" in parts["metrics.txt"]
    assert "collector.example" in parts["settings.yaml"]
    assert "started" in parts["agent.log"]
    assert "hunter2" not in str(parts)
