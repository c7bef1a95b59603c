"""The JSON of ``kvlane status`` keeps the names that b13381e printed for the same agent."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from dpu_agent.security.cluster_key_file import add_key
from kvlane_tools.command_line.main import main
from tests.support.backup.backups import disks, run, running, target_in
from tests.support.conversations.chats import host, say
from tests.support.model.nvme_model import NVME_OPTIONS
from tests.support.offload.pipelines import AES, KeyPlace


def names_in(value, path=""):
    if isinstance(value, list):
        return {name for each in value for name in names_in(each, path)} or {path}
    if isinstance(value, dict):
        return {path}.union(*(names_in(each, f"{path}.{key}") for key, each in value.items()))
    return {path}


def names_of_an_agent_with_all_features(folder):
    add_key(folder / "cluster.keys")
    options = (
        *disks(folder / "files", 3, parity=1),
        target_in(folder / "target"),
        *KeyPlace(folder).agent_options,
        *NVME_OPTIONS,
        f"--set=tenants.team-a={{share: 0.5, gb_per_s: 9, pipeline: {AES}}}",
        "--set=cluster.listen=127.0.0.1:0",
        f"--set=cluster.key_file={folder}/cluster.keys",
    )
    with running(*options) as agent, host(agent, "team-a") as dpu:
        say(dpu.conversation("a"), 0, 40)
        run(agent, "backup create")
        run(agent, "backup verify")
        status = json.loads(CliRunner().invoke(main, ["status", agent.control, "--json"]).stdout)
    for varying in ("conditions", "trouble"):
        status[varying].clear()
    return names_in(status) - {""}


@pytest.mark.slow
def test_the_status_has_all_released_names(tmp_path):
    released = set(Path(__file__).with_name("released_status.txt").read_text().split())
    assert ".device_counters.backup_age_s" in released
    assert released <= names_of_an_agent_with_all_features(tmp_path)
