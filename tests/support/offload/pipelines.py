"""Keys, blocks and frames for the tests of pipelines."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from click.testing import CliRunner

from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.frames import plain_length
from dpu_agent.offload.pipelines import Pipeline, Pipelines
from kvlane.namespace import Namespace
from kvlane_tools.command_line.main import main

AES = "aes-256-gcm"
KEY = bytes(range(32))


class KeyPlace:
    """A master key and a key directory in a folder."""

    def __init__(self, folder: Path) -> None:
        self.master, self.directory = folder / "master.key", folder / "keys"
        self.settings = {"master_key_file": str(self.master), "key_directory": str(self.directory)}
        self.agent_options = [f"--set=offload.{name}={at}" for name, at in self.settings.items()]
        self.run("init")

    def run(self, *words: str, exit_code: int = 0) -> str:
        """The output of ``kvlane keys``."""
        places = [f"--master-key-file={self.master}", f"--key-directory={self.directory}"]
        result = CliRunner().invoke(main, ["keys", *words, *places], catch_exceptions=False)
        assert result.exit_code == exit_code, result.output
        return result.output

    def destroy(self, tenant: str, *words: str) -> str:
        """Destroy keys without telling an agent, which then keeps the unreadable frames."""
        output = self.run("destroy", tenant, "--yes", *words, exit_code=1)
        assert "destroyed keys" in output
        return output

    def start(self, asked: str = AES, tenant: str = "a", **settings: Any) -> Pipeline:
        """A session's pipeline, as a newly started agent makes it."""
        steps = settings.pop("tenant_steps", None)
        pipelines = Pipelines(OffloadConfig(**(self.settings | settings)), tenant_steps=steps)
        return pipelines.for_session(Namespace(name=tenant, kv_dtype="float16"), asked)


def tensors(count: int, nbytes: int) -> np.ndarray:
    """Blocks of float16 from -1 to 1, which shrink under compression even after quantising."""
    values = np.random.default_rng(1).uniform(-1, 1, (count, 128)).astype(np.float16)
    return np.tile(values.view(np.uint8), nbytes // 256)


BLOCK = tensors(1, 4096)[0]


def encoded(pipeline: Pipeline, block: np.ndarray = BLOCK) -> np.ndarray:
    """A block's frame, made in a buffer of exactly the bound."""
    out = np.empty(pipeline.bound(len(block)), np.uint8)
    return np.frombuffer(out[: pipeline.encode(KEY, block, out)].tobytes(), np.uint8)


def decoded(pipeline: Pipeline, frame: np.ndarray, key: bytes = KEY) -> bytes:
    """A frame's block."""
    out = np.empty(plain_length(frame[:256]), np.uint8)
    assert pipeline.decode(key, frame, out) == len(out)
    return out.tobytes()
