"""The polls of vLLM 0.36 around a worker's connector. ``test_newest_release.py`` runs this."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.worker.gpu import kv_connector

from host_driver.integrations.vllm.protocol.messages import StepMetadata
from host_driver.integrations.vllm.protocol.plan import StepPlan
from tests.engines.vllm.test_shards import BLOCK_IDS, PATIENT, SIZES, Ranks
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until


@pytest.mark.parametrize("stored", [len(BLOCK_IDS), 2])
def test_a_poll_reports_a_loads_end_with_its_bytes_and_its_missing_blocks(model, stored):
    with AgentProcess(*SIZES) as agent, ExitStack() as stack:
        ranks = Ranks(stack, model, agent.control, "dense", 1, 1, 1, **PATIENT)
        ranks.check_saves()
        (worker,), (run,) = ranks.workers, ranks.runs
        lost = [bytes([9, number]) * 16 for number in BLOCK_IDS[stored:]]
        step = SchedulerOutput.make_empty()
        plan = StepPlan(loads=[replace(run, names=run.names[:stored] + lost)])
        step.kv_connector_metadata, step.has_sync_kv_loads = StepMetadata(plan), True
        with (
            patch.object(kv_connector, "get_kv_transfer_group", lambda: worker),
            patch.object(worker, "register_kv_caches"),
        ):
            runner = kv_connector.ActiveKVConnector(
                worker._vllm_config, worker._kv_cache_config, {}, None
            )
        # The load begins only when the step has made its own report.
        with patch.object(worker._worker._mover, "submit") as submit:
            runner.pre_forward(step)
            output = SimpleNamespace(kv_connector_output=runner.post_forward(set()))
        take = runner.transfer_results_taker()
        worker._worker._mover.submit(*submit.call_args.args)
        wait_until(lambda: worker._worker.loads._ended)
        runner.poll()
        take(output)
        told = output.kv_connector_output
        assert told.finished_recving == {run.request_id}
        assert told.invalid_block_ids == set(BLOCK_IDS[stored:])
        block_bytes = worker.get_handshake_metadata().block_bytes[0]
        assert told.kv_connector_worker_meta.loaded_bytes == stored * block_bytes
