"""The drop-in shows device faults as the C library does."""

import errno
from functools import partial

import pytest

from emulator.injection.plan import VERBS
from emulator.pyverbs import devices
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.addr import AH, AHAttr, GlobalRoute
from emulator.pyverbs.cq import CQ
from emulator.pyverbs.device import Context, get_device_list
from emulator.pyverbs.mr import MR
from emulator.pyverbs.pd import PD
from emulator.pyverbs.qp import QP, QPAttr, QPInitAttr
from emulator.pyverbs.srq import SRQ, SrqAttr, SrqInitAttr
from kvlane.errors import ConfigError
from tests.support.rdma.pyverbs_endpoints import RC, SUCCESS, async_event, connected, poll, refused


@pytest.fixture
def device():
    with devices(1) as found:
        yield found[0]


def write(client, server, **options):
    wr = client.send_wr(e.IBV_WR_RDMA_WRITE, **options)
    wr.set_wr_rdma(server.mr.rkey, server.mr.buf)
    return wr


def test_a_port_that_is_down_loses_packets_until_it_is_up(device):
    client, server = connected(device.name)
    device.inject("port_down")
    assert async_event(client.context) == async_event(server.context) == e.IBV_EVENT_PORT_ERR
    assert client.context.query_port(1).state == e.IBV_PORT_DOWN
    client.qp.post_send(write(client, server))
    assert device.open().nic.counters()["rx_frames"] == 0
    device.inject("port_up@1ms")
    assert async_event(client.context) == e.IBV_EVENT_PORT_ACTIVE
    assert client.context.query_port(1).state == e.IBV_PORT_ACTIVE
    assert poll(client.cq)[0].status == SUCCESS


def test_a_changed_gid_has_a_new_index_and_connections_go_on(device):
    client, server = connected(device.name)
    gid = client.context.query_gid(1, 0)
    device.inject("gid_change")
    assert async_event(client.context) == e.IBV_EVENT_GID_CHANGE
    entry, _ = client.context.query_gid_table(16)
    assert (entry.gid_index, client.context.query_gid(1, 2).gid) == (2, gid.gid)

    def path(index):
        return AHAttr(port_num=1, is_global=1, gr=GlobalRoute(dgid=gid, sgid_index=index))

    refused(partial(AH, client.pd, attr=path(0)), errno.EINVAL)
    AH(client.pd, attr=path(2))
    client.qp.post_send(write(client, server))
    assert poll(client.cq)[0].status == SUCCESS


def test_a_removed_device_is_gone_until_it_is_added(device):
    client, _ = connected(device.name)
    device.inject("device_remove")
    assert async_event(client.context) == e.IBV_EVENT_DEVICE_FATAL
    assert get_device_list() == []
    refused(partial(Context, name=device.name), errno.ENODEV)
    device.inject("device_add")
    refused(partial(PD, client.context), errno.EIO)
    client, server = connected(device.name)
    client.qp.post_send(write(client, server))
    assert poll(client.cq)[0].status == SUCCESS


def test_a_fatal_device_ends_its_contexts_and_opens_again(device):
    client, _ = connected(device.name)
    client.qp.post_recv(client.recv_wr(0, 8))
    device.inject("device_fatal")
    assert async_event(client.context) == e.IBV_EVENT_DEVICE_FATAL
    assert poll(client.cq)[0].status == e.IBV_WC_WR_FLUSH_ERR
    refused(partial(PD, client.context), errno.EIO)
    client.close()
    client, server = connected(device.name)
    client.qp.post_send(write(client, server))
    assert poll(client.cq)[0].status == SUCCESS


def test_a_queue_pair_breaks_only_if_one_is_ready(device):
    device.inject("qp_fatal")
    assert device.open().faults.happened == []
    ends = connected(device.name)
    device.inject("qp_fatal")
    (broken,) = (end for end in ends if end.qp.qp_state == e.IBV_QPS_ERR)
    assert async_event(broken.context) == e.IBV_EVENT_QP_FATAL


def test_the_chosen_send_of_a_list_gets_the_status(device):
    client, server = connected(device.name)
    device.inject("wc_error=REM_ACCESS_ERR@post_send:2")
    last = write(client, server)
    client.qp.post_send(write(client, server, next_wr=write(client, server, next_wr=last)))
    statuses = [SUCCESS, e.IBV_WC_REM_ACCESS_ERR, e.IBV_WC_WR_FLUSH_ERR]
    assert [wc.status for wc in poll(client.cq, 3)] == statuses


CALLS = {
    "open_device": lambda end: Context(name=end.context.name),
    "alloc_pd": lambda end: PD(end.context),
    "reg_mr": lambda end: MR(end.pd, 8, 0),
    "dereg_mr": lambda end: end.mr.close(),
    "create_cq": lambda end: CQ(end.context, 1),
    "create_srq": lambda end: SRQ(end.pd, SrqInitAttr(SrqAttr())),
    "create_ah": lambda end: AH(end.pd, attr=end.path),
    "create_qp": lambda end: QP(end.pd, QPInitAttr(qp_type=RC, scq=end.cq, rcq=end.cq)),
    "modify_qp": lambda end: end.qp.modify(QPAttr(qp_state=e.IBV_QPS_ERR), e.IBV_QP_STATE),
    "destroy_qp": lambda end: end.qp.close(),
    "post_send": lambda end: end.qp.post_send(end.send_wr()),
    "post_recv": lambda end: end.qp.post_recv(end.recv_wr(0, 8)),
    "poll_cq": lambda end: end.cq.poll(),
}


@pytest.mark.parametrize("verb", VERBS)
def test_the_chosen_call_of_each_verb_fails_once(device, verb):
    client, _server = connected(device.name)
    device.inject(f"fail=ETIME@{verb}:1")
    refused(partial(CALLS[verb], client), errno.ETIME)
    CALLS[verb](client)


def test_a_plan_comes_with_the_devices():
    with devices(2, faults="kvlane1/port_down"):
        states = [Context(name=f"kvlane{index}").query_port(1).state for index in (0, 1)]
    assert states == [e.IBV_PORT_ACTIVE, e.IBV_PORT_DOWN]


def test_a_lock_limit_and_changing_packet_faults_are_refused(device):
    with pytest.raises(ConfigError, match="pass them to devices"):
        device.inject("drop=0.1")
    with pytest.raises(ConfigError, match="use kvlane run"), devices(1, memlock_bytes=4096):
        pass
