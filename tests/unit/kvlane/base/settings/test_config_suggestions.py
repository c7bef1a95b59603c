"""An error in the settings names the right place, and names it once."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_text
from kvlane.errors import ConfigError
from kvlane_tools.command_line.main import main


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("cluster: {copies: 3}", "is cluster.shared.copies"),
        ("cluster: {copie: 3}", "is cluster.shared.copies"),
        ("cluster: {shared: {seeds: []}}", "is cluster.seeds"),
        ("cluster: {seed: []}", "is cluster.seeds"),
        ("store: {directories: []}", "is nvme.directories"),
        ("listen: x", "is control.listen or metrics.listen or cluster.listen or nvmeof.listen"),
        ("cluster: {xyzzy: 1}", "remove it"),
    ],
)
def test_a_misplaced_key_is_sent_to_its_section(text: str, advice: str) -> None:
    with pytest.raises(ConfigError, match=rf"is an unknown key; .*{advice} \(known here: "):
        load_text(AgentConfig, text, "agent.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("words", [["run", "true"], ["emulate"], ["replay"]])
def test_a_wrong_fault_names_its_option_once(words: list[str]) -> None:
    done = CliRunner().invoke(main, [words[0], "--faults", "loss=0.01", *words[1:]])
    assert "faults: 'loss' is unknown; one of drop" in done.output
    assert done.output.count("faults:") == 1
