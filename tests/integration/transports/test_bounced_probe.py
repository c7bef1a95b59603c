"""A host that may not trace its agent gets no advice to weaken ptrace."""

import errno

import host_driver
from kvlane.transport.shm.peers import PeerDevice, Peers
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys


def test_a_probe_that_overtakes_its_mapping_logs_no_warning(monkeypatch, caplog):
    enter = Peers._enter
    with AgentProcess("--set=device.transports=[shm]") as agent:
        monkeypatch.setattr(Peers, "_enter", lambda peers, peer, _: enter(peers, peer, errno.EPERM))
        monkeypatch.setattr(PeerDevice, "map", lambda *_: None)
        with host_driver.connect_sync(agent.control) as dpu:
            assert dpu.store(random_keys(1, seed=1), [b"block"]).ok.all()
            assert dpu.counters()["bounced_bytes"] > 0
    assert "ptrace" not in caplog.text.lower()
