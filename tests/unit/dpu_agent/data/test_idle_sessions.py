"""An idle session is in none of a lane's walks, and gives the memory of its buffers back."""

import ctypes

import pytest

from dpu_agent.data.server import IDLE_NS
from kvlane.capsule import CommandStatus, Opcode
from kvlane.limits import MAX_CAPSULE_BYTES, MAX_KEYS_PER_CAPSULE
from tests.support.agent.capsule_host import ServerRig, key_array

LONG = key_array(*range(MAX_KEYS_PER_CAPSULE))


def sparse_rig():
    rig = ServerRig(hosts=1)
    rig.server.has_sparse_buffers = True
    host = rig.attach(2)
    return rig, host, rig.server._by_id[2]._queues


def test_answered_sessions_leave_the_active_set():
    rig = ServerRig(hosts=3)
    for host in rig.hosts:
        assert rig.ask(host, Opcode.STORE, key_array(1), host.descriptors(0)).status == 0
    assert ctypes.c_int64.from_address(int(rig.server._record["active"])).value == 0


def test_an_idle_session_keeps_one_buffer_and_serves_again():
    rig, host, queues = sparse_rig()
    for _ in range(2):
        for _ in range(15):
            assert rig.ask(host, Opcode.EXIST, LONG).status == CommandStatus.OK
        assert queues.capsule_memory.reshape(-1, MAX_CAPSULE_BYTES).any(axis=1).all()
        rig.run_after(2 * IDLE_NS)
        assert queues.capsule_memory.reshape(-1, MAX_CAPSULE_BYTES).any(axis=1).sum() == 1
        assert not queues.response_memory.any()


@pytest.mark.parametrize("earlier", [1, 5, 12])
def test_a_release_spares_the_buffer_in_which_the_next_capsule_arrives(earlier):
    rig, host, queues = sparse_rig()
    for _ in range(earlier):
        rig.ask(host, Opcode.EXIST, key_array(1))
    last_bytes = queues.capsule_memory.reshape(-1, MAX_CAPSULE_BYTES)[:, -1]
    last_bytes[:] = 1
    rig.run_after(2 * IDLE_NS)
    (spared,) = last_bytes.nonzero()[0]
    rig.ask(host, Opcode.EXIST, LONG)
    assert queues.capsule_memory.reshape(-1, MAX_CAPSULE_BYTES)[spared, 4096:-1].any()
