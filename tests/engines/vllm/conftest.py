"""A model, what a plain engine says, and an agent. Without vLLM nothing here is collected."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from tests.support.agent_process import AgentProcess

if find_spec("vllm") is None:
    collect_ignore_glob = ["test_*.py"]
else:
    from tests.engines.make_model import main as make_model
    from tests.engines.vllm.conversations import Transcript, hold_conversations
    from tests.engines.vllm.engines import Engine, NewEngine

    @pytest.fixture(scope="session", autouse=True)
    def plugin() -> None:
        """Load the plugin first: a test's patch that ends would take its wrappers along."""
        import_module("vllm.engine.arg_utils").load_general_plugins()

    @pytest.fixture(autouse=True)
    def unset_state_layout(monkeypatch: pytest.MonkeyPatch) -> None:
        """With AVX512-BF16, an earlier test's configuration sets this variable, which is keyed."""
        monkeypatch.delenv("VLLM_SSM_CONV_STATE_LAYOUT", raising=False)

    @pytest.fixture(scope="session")
    def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
        folder = tmp_path_factory.mktemp("model")
        make_model(folder)
        return folder

    @pytest.fixture(scope="session")
    def new_engine(model: Path, tmp_path_factory: pytest.TempPathFactory) -> NewEngine:
        """Makes engines with this model; each logs into a file of its own."""
        logs = tmp_path_factory.mktemp("logs")

        def make(**options: Any) -> Engine:
            return Engine(model, logs / f"engine-{len(list(logs.iterdir()))}.log", **options)

        return make

    @pytest.fixture(scope="session")
    def transcript(new_engine: NewEngine) -> Transcript:
        """Conversations with an engine that has no connector."""
        with new_engine() as engine:
            return hold_conversations(engine)

    @pytest.fixture(scope="session")
    def agent() -> Iterator[AgentProcess]:
        with AgentProcess("--capacity=1GiB") as process:
            yield process


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the cases that start an engine with a model, which CI leaves out."""
    if "new_engine" in item.fixturenames:
        item.add_marker(pytest.mark.slow)
