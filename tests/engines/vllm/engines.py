"""Engines as processes of their own, with kvlane's connector or without."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import TracebackType
from typing import Any

from tests.support.repository import ROOT, SOURCE_ROOTS

BLOCK_TOKENS = 32
"""The least that vLLM has on a processor."""
START_LIMIT_S = 300
FAULT_FILE = "KVLANE_TEST_FAULTS"
"""The variable that names the file from which ``faulty`` reads its faults."""


def connector_options(target: str, **extra: Any) -> dict[str, Any]:
    """Return the options that connect an engine to an agent.

    It loads every hit, so that no count of tokens depends on the machine's speed.
    """
    extra = {"compute_if_faster": False} | extra
    return {
        "kv_transfer_config": {
            "kv_connector": "KvlaneConnector",
            "kv_connector_module_path": "host_driver.integrations.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {"target": target, **extra},
        }
    }


def tier_options(target: str, **extra: Any) -> dict[str, Any]:
    """Return the options that make an agent a secondary tier, with ``faulty`` for the copies."""
    tier = {"type": "KvlaneTier", "module_path": "host_driver.integrations.vllm", "target": target}
    return {
        "kv_transfer_config": {
            "kv_connector": "OffloadingConnector",
            "kv_role": "kv_both",
            "kv_connector_extra_config": {
                "spec_name": "CpuTiering",
                "spec_module_path": "tests.engines.vllm.faulty",
                "cpu_bytes_to_use": extra.pop("cpu_bytes_to_use", 128 << 20),
                "self_describing_kv_events": True,
                "secondary_tiers": [tier | extra],
            },
        }
    }


class Engine:
    """One engine process; leaving the context ends it."""

    def __init__(self, model: Path, log: Path, **options: Any) -> None:
        defaults = {"block_size": BLOCK_TOKENS, "max_model_len": 4096, "max_num_seqs": 8}
        arguments = json.dumps({"model": str(model), **defaults, **options})
        self.model = model
        self.log, self._log = log, log.open("w")
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.engines.vllm.engine_child", arguments],
            cwd=ROOT,
            env={
                **os.environ,
                "PYTHONPATH": os.pathsep.join(str(root) for root in SOURCE_ROOTS),
                "VLLM_CPU_KVCACHE_SPACE": "1",
                # Threads that spin for each other stand still where others compute too.
                "VLLM_CPU_OMP_THREADS_BIND": "nobind",
                "OMP_NUM_THREADS": "1",
                "VLLM_NO_USAGE_STATS": "1",
                "HF_HUB_OFFLINE": "1",
                FAULT_FILE: str(log.with_suffix(".faults")),
            },
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=self._log,
            text=True,
        )

    def begin(self, command: str, **arguments: Any) -> None:
        """Give a command; ``answer`` waits for what it returns."""
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps([command, arguments]) + "\n")
        self.process.stdin.flush()

    def answer(self) -> Any:
        """Return the result of the oldest unanswered command."""
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, f"the engine has ended; see {self._log.name}"
        return json.loads(line)

    def ask(self, command: str, **arguments: Any) -> Any:
        """Give a command and wait for it."""
        self.begin(command, **arguments)
        return self.answer()

    def empty_cache(self, **options: bool) -> None:
        """Wait for the saves, and have the engine forget its own blocks."""
        assert self.ask("reset", **options), "blocks are held for ever"

    def set_faults(self, names: str) -> None:
        """Choose the faults of ``faulty``."""
        self.log.with_suffix(".faults").write_text(names)

    def close(self) -> None:
        """End the engine as its user does, and wait for it."""
        if self.process.poll() is None:
            assert self.process.stdin is not None
            self.process.stdin.close()
            try:
                self.process.wait(timeout=60)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()
        self._log.close()

    def __enter__(self) -> Engine:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()


NewEngine = Callable[..., Engine]
"""Makes an engine of the tests' model, with more arguments of ``vllm.LLM``."""
