"""Each member of vLLM's base classes has a verdict in judged_methods.txt."""

from __future__ import annotations

import pytest

from host_driver.integrations.vllm.connector import KvlaneConnector
from host_driver.integrations.vllm.tier.manager import KvlaneTier
from tests.engines.judged_methods import faults_of


@pytest.mark.parametrize("integration", [KvlaneConnector, KvlaneTier])
def test_each_member_of_this_release_has_a_true_verdict(integration):
    assert faults_of(integration) == []


def test_control_a_new_member_and_untrue_verdicts_are_reported(monkeypatch):
    monkeypatch.setattr(KvlaneConnector.__bases__[-1], "prefetch", print, raising=False)
    monkeypatch.setattr(KvlaneConnector, "finish_forward", print)
    monkeypatch.delattr(KvlaneConnector, "reset_cache")
    assert faults_of(KvlaneConnector) == [
        "prefetch has no verdict",
        "reset_cache is judged built, which is untrue",
        "finish_forward is judged default, which is untrue",
    ]
