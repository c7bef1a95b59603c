"""The settings that ``kvlane size`` prints start an agent that holds the printed tokens."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from host_driver import DriverConfig, Namespace, block_chain, connect_sync
from tests.support.agent_process import AgentProcess
from tests.support.engines.model_configs import LLAMA_8B, sized
from tests.support.offload.pipelines import KeyPlace


def test_an_agent_with_the_printed_settings_holds_the_tokens(tmp_path: Path) -> None:
    pipeline = "int8,aes-256-gcm,crc32c"
    stored = sized(LLAMA_8B, "--capacity=8MiB", f"--pipeline={pipeline}")["stored"]
    nbytes, tokens = stored["block_bytes"], stored["capacity_tokens"]
    assert tokens == 7 * 16  # without the pipeline, four blocks fit
    namespace = Namespace(name="sized", kv_dtype="bfloat16", head_dim=128, block_bytes=nbytes)
    config = DriverConfig(pipeline=pipeline, device_options={"link": "udp"})
    options = stored["settings"]["kvlane emulate"].split()
    with (
        AgentProcess(*options, *KeyPlace(tmp_path).agent_options) as agent,
        connect_sync(agent.control, namespace=namespace, config=config) as dpu,
    ):
        keys = block_chain(dpu.root_key, list(range(tokens)), 16)
        for key in keys:
            assert dpu.store([key], [np.zeros(nbytes, np.uint8)]).ok.all()
        assert dpu.match(keys) == len(keys)
        assert dpu.retrieve(keys[:1], into=[bytearray(nbytes)]).lengths.tolist() == [nbytes]
