"""Each member of LMCache's base class has a verdict in judged_methods.txt."""

from __future__ import annotations

from host_driver.integrations.lmcache.adapter import KvlaneL2Adapter
from tests.engines.judged_methods import faults_of


def test_each_member_of_this_release_has_a_true_verdict():
    assert faults_of(KvlaneL2Adapter) == []
