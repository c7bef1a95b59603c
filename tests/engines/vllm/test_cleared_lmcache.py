"""A clear lasts with vLLM's real core and plugin, LMCache's connector and server, and an agent."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from host_driver import AdminClient
from host_driver.integrations.lmcache_terms import MARK
from host_driver.integrations.private_parts.lmcache import LmcacheConnectorPart
from kvlane.errors import ConfigError
from kvlane_tools.bench.paced.pace import BLOCK_TOKENS, CACHE_TOKENS, Pace
from kvlane_tools.bench.paced.stamps import StampedText
from kvlane_tools.bench.peers.tiers import CONNECTORS_FOLDER, TierStarter
from tests.engines.removed_parts import refused_without
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

SCALE, CHUNKS, LIMIT_S = 32, 5, 60
PROMPT = list(range(1, CHUNKS * BLOCK_TOKENS + 2))
LMCACHE = CONNECTORS_FOLDER / "lmcache"


def check_clears(folder: Path, undo: ExitStack) -> None:
    # Importing the engine patches torch, which the other tests of a process must not see.
    from kvlane_tools.bench.paced.engine import PacedEngine

    agent = undo.enter_context(AgentProcess("--capacity=64MiB", "--block-bytes=65536"))
    admin = AdminClient(agent.control)
    adapter = {
        "type": "plugin",
        "module_path": "host_driver.integrations.lmcache",
        "class_name": "KvlaneL2Adapter",
        "adapter_params": {"target": agent.control, "weights_version": "1"},
    }

    def new_connector():
        starter = TierStarter(Path(sys.executable), 64 << 20, BLOCK_TOKENS, undo)
        tier = starter.lmcache(f"--l2-adapter={json.dumps(adapter)}")
        return {"kv_role": "kv_both", **tier.connector}

    def new_engine(connector):
        engine = PacedEngine(folder, connector, Pace(), SCALE, reasons=False)
        return undo.enter_context(closing(engine))

    def computed(engine, prompt):
        """Serve a prompt, which raises on a wrong answer."""
        before = engine.worker.computed_tokens
        engine.serve([engine.prepare(prompt)])
        return engine.worker.computed_tokens - before

    def spoil(engine):
        wrong = StampedText(PROMPT[::-1], 1)
        for block in range(CACHE_TOKENS // SCALE // BLOCK_TOKENS):
            engine.worker.write([block], (5, 6), wrong)

    def await_blocks(count):
        wait_until(lambda: stored_blocks(agent) == count, LIMIT_S)

    connector = new_connector()
    engine, idle = new_engine(connector), new_engine(connector)
    assert (computed(engine, PROMPT), computed(idle, PROMPT)) == (len(PROMPT), 1)
    await_blocks(CHUNKS)

    for _ in range(2):
        # This request has the old blocks, and stores its own ones after the clear.
        running = engine.prepare(PROMPT + [7] * 600)
        engine._add(running)
        wait_until(lambda: engine._step(0) or running.request.num_computed_tokens, LIMIT_S)  # noqa: B023
        admin.clear()
        await_empty_cache(idle)
        engine.serve([])
        await_empty_cache(engine)
        spoil(engine)
        spoil(idle)
        assert (computed(idle, PROMPT), computed(engine, PROMPT)) == (len(PROMPT), 1)
        await_blocks(CHUNKS)

    elsewhere = new_engine(new_connector())
    assert computed(elsewhere, PROMPT + [7] * 600) == 601

    scheduler = engine._core.scheduler
    bind = scheduler.connector.bind_gpu_block_pool
    for part in LmcacheConnectorPart:
        with refused_without(part):
            bind(scheduler.kv_cache_manager.block_pool)
    scheduler.cache_config.cache_dtype = "turboquant_k8v4"
    with pytest.raises(ConfigError, match="turboquant_k8v4 cannot be tested for NaN"):
        scheduler.connector.bind_kv_cache_manager(scheduler.kv_cache_manager)


def check_lazy_stores() -> None:
    """The stores that ``lazy_offload`` merges keep their request's marks."""
    from lmcache.integration.vllm import lazy_offload_manager as lazy

    spans = [{"start": n, "end": n + 1, "block_ids": [[n]]} for n in range(2)]
    told = {"request_id": "1", "cache_salt": "", "request_configs": {MARK: ["mark"]}}
    ops = [SimpleNamespace(token_ids=[], token_bytes=b"", **span) for span in spans]
    merged = lazy._coalesce_store_metadata([SimpleNamespace(op=op, **told) for op in ops])
    assert (merged.op.end, merged.request_configs) == (2, {MARK: ["mark"]})


def stored_blocks(agent):
    command = [sys.executable, "-m", "kvlane_tools.command_line.main", "status", agent.control]
    return json.loads(subprocess.check_output([*command, "--json"]))["store"]["blocks"]


def await_empty_cache(engine):
    """Step the idle scheduler until its prefix cache is empty."""
    scheduler = engine._core.scheduler
    cached = scheduler.kv_cache_manager.block_pool.cached_block_hash_to_block
    wait_until(lambda: scheduler.schedule() and not len(cached), LIMIT_S)


@pytest.mark.slow
def test_engines_drop_their_old_blocks_and_store_again_after_each_clear(tmp_path: Path) -> None:
    assert LMCACHE.is_dir(), "LMCache is missing; run scripts/install-bench-peers --connectors"
    local = {"GLOO_SOCKET_IFNAME": "lo", "VLLM_HOST_IP": "127.0.0.1", "HF_HUB_OFFLINE": "1"}
    local["PYTHONPATH"] = os.pathsep.join(filter(None, (str(LMCACHE), os.getenv("PYTHONPATH"))))
    local["LMCACHE_TRACK_USAGE"] = "false"
    command = [sys.executable, "-m", "tests.engines.vllm.test_cleared_lmcache", str(tmp_path)]
    done = subprocess.run(
        command, env=os.environ | local, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


if __name__ == "__main__":
    with ExitStack() as stack:
        check_clears(Path(sys.argv[1]), stack)
    check_lazy_stores()
