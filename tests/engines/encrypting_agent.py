"""An agent that has keys, for the tests of engines with an encrypting pipeline."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.agent_process import AgentProcess
from tests.support.offload.pipelines import KeyPlace

ENCRYPTING = {"pipeline": "zstd,aes-256-gcm", "tenant": "ann", "deadline_ms": 60_000}
"""An engine's settings. The deadline allows for kernels that compile at the first call."""


class EncryptingAgent(AgentProcess):
    """Keeps its keys in a folder."""

    def __init__(self, folder: Path, *arguments: str) -> None:
        self._keys = KeyPlace(folder)
        super().__init__("--capacity=16MiB", *self._keys.agent_options, *arguments)

    def destroy_key(self) -> None:
        """Destroy the one tenant's key. A block that is lost by this was encrypted."""
        (listed,) = json.loads(self._keys.run("list", "--json"))
        assert listed["tenant"].startswith("ann/")
        self._keys.destroy(listed["tenant"])
