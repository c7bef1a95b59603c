"""The manual's TLS settings of each engine reach its agent. The engines themselves do not run."""

import ast
import json
import re
import shlex
import subprocess
from contextlib import chdir, closing, contextmanager

import pytest

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.sglang.settings import HiCacheSettings
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane.namespace import Namespace
from tests.engines.manual import printed, running
from tests.support.blocks import random_keys
from tests.support.documents import section
from tests.support.ports import held_address
from tests.support.repository import ROOT

pytestmark = pytest.mark.slow

PAGE = "docs/engines.md"


def printed_settings(target):
    """Each engine's settings, as its integration parses them."""
    text = section((ROOT / PAGE).read_text(), "TLS").replace("127.0.0.1:50057", target)
    _, *commands, program = re.findall(r"^```\w*\n(.*?)^```", text, re.M | re.S)
    vllm, lmcache, sglang = (json.loads(shlex.split(command)[-1]) for command in commands)
    call = ast.parse(program).body[0].value
    keywords = {keyword.arg: keyword.value.value for keyword in call.keywords}
    return [
        ConnectorSettings.from_mapping(vllm["kv_connector_extra_config"]),
        AdapterSettings.from_mapping(lmcache["adapter_params"]),
        HiCacheSettings.from_mapping(sglang),
        EngineSettings(target=call.args[0].value, **keywords),
    ]


@contextmanager
def secured_agent(folder, *options):
    """Run the printed commands in a folder; yield the agent's target."""
    certify, start = printed(PAGE, "kvlane certs")
    with chdir(folder), held_address() as target:
        subprocess.run(certify, check=True)
        status = [start[0], "status", target, "--tls-directory=tls/gpu1"]
        start += ["--listen", target, "--capacity=64MiB", *options]
        with running(start, lambda: subprocess.run(status, capture_output=True).returncode == 0):
            yield target


def transport_of_a_store(settings):
    link = AgentLink(
        settings.target, Namespace(), config=settings.driver, deadline_ms=60_000, wait_s=None
    )
    with closing(link):
        assert link.store(random_keys(1), [b"block"]).all()
        return link.call(lambda dpu: dpu.transport, None)


@pytest.mark.parametrize(("has_shared_folder", "transport"), [(False, "tcp"), (True, "shm")])
def test_each_engines_settings_connect(tmp_path, has_shared_folder, transport):
    (shared := tmp_path / "shared").mkdir()
    options = [f"--set=device.shared_directory={shared}"] * has_shared_folder
    with secured_agent(tmp_path, *options) as target:
        assert [transport_of_a_store(each) for each in printed_settings(target)] == [transport] * 4
