"""Each member of SGLang's base class has a verdict in judged_methods.txt."""

from __future__ import annotations

from host_driver.integrations.sglang import KvlaneHiCache
from tests.engines.judged_methods import faults_of


def test_each_member_of_this_release_has_a_true_verdict():
    assert faults_of(KvlaneHiCache) == []
