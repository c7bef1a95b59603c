"""vLLM's newest release without its kernels, which need a GPU: its engine core around the stand-in,
its scheduler, its configuration and its types."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.engines.unpacked import unpacked
from tests.support.repository import ROOT

FOLDER = Path(__file__).parent
WITHOUT_KERNELS = (
    "polled_loads.py",
    "test_announced_runs.py",
    "test_busy_steps.py",
    "test_cacheable_requests.py",
    "test_cleared_engines.py",
    "test_device_keys.py",
    "test_engine_events.py",
    "test_experts.py",
    "test_float_layouts.py",
    "test_judged_fields.py",
    "test_judged_methods.py",
    "test_keyed_settings.py",
    "test_kinds_of_cache.py",
    "test_life_cycle.py",
    "test_lost_blocks_policy.py",
    "test_multi_connector.py",
    "test_overlapped_steps.py",
    "test_paced_engine.py",
    "test_paged_cache.py",
    "test_planned_caches.py",
    "test_planned_hits.py",
    "test_refused_ways.py",
    "test_roles.py",
    "test_shards.py::test_each_shard_is_stored_once_and_reaches_its_ranks",
    "test_steps_with_faults.py",
    "test_tier_keys.py",
    "test_tier_steps.py",
    "test_vllm_parts.py",
    "test_weights.py",
)
"""Test files that need no model."""


def passed_in_newest_release(*arguments: str) -> str:
    """Run pytest, which must pass, and return its report."""
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(unpacked("vllm")), "VLLM_TARGET_DEVICE": "cpu"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stdout
    return ended.stdout


def test_reset_sleep_and_shutdown_work_in_the_newest_release() -> None:
    report = passed_in_newest_release("-rs", "-k", "not 1000", str(FOLDER / "test_life_cycle.py"))
    assert "SKIPPED" not in report


@pytest.mark.slow
def test_the_cases_without_kernels_pass_in_the_newest_release() -> None:
    passed_in_newest_release(*(str(FOLDER / name) for name in WITHOUT_KERNELS))
