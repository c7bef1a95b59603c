"""Queue pairs: creating and closing them, their states and attributes."""

from __future__ import annotations

import errno
import gc
from collections.abc import Iterator
from typing import Any

import pytest

from emulator.pyverbs import devices, findings
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.addr import AHAttr
from emulator.pyverbs.cq import CQ
from emulator.pyverbs.device import Context
from emulator.pyverbs.pd import PD
from emulator.pyverbs.pyverbs_error import PyverbsUserError
from emulator.pyverbs.qp import ECE, QP, QPAttr, QPCap, QPInitAttr, QPInitAttrEx
from tests.support.rdma.pyverbs_endpoints import (
    QKEY,
    RC,
    SUCCESS,
    UC,
    UD,
    Endpoint,
    async_event,
    connected,
    poll,
    refused,
)

STATE = e.IBV_QP_STATE


@pytest.fixture
def device() -> Iterator[str]:
    with devices(1) as found:
        yield found[0].name


def init_attr(cq: CQ, **changes: Any) -> QPInitAttr:
    attr = QPInitAttr(qp_type=RC, scq=cq, rcq=cq, cap=QPCap())
    for name, value in changes.items():
        setattr(attr, name, value)
    return attr


# Making and closing


@pytest.mark.parametrize(
    ("kind", "state"),
    [(RC, e.IBV_QPS_INIT), (UC, e.IBV_QPS_INIT), (UD, e.IBV_QPS_RTS)],
)
def test_with_attributes_it_is_brought_on_as_far_as_it_goes_alone(
    device: str, kind: int, state: int
) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    attr = init_attr(cq, qp_type=kind)
    assert QP(pd, attr).qp_state == e.IBV_QPS_RESET
    qp = QP(pd, attr, QPAttr())
    assert qp.qp_state == state
    assert qp.qp_type == kind


def test_a_failure_to_bring_it_on_leaves_no_queue_pair(device: str) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    refused(lambda: QP(pd, init_attr(cq), QPAttr(port_num=9)), errno.EINVAL)
    with context.port.nic.engine() as engine:
        assert not engine.qps.table.in_use.any()


@pytest.mark.parametrize(
    "changes",
    [
        {"max_send_wr": 0xFFFFFFFF},
        {"max_recv_wr": 0xFFFFFFFF},
        {"max_send_sge": 0xFFFF},
        {"max_recv_sge": 0xFFFF},
        {"max_inline_data": 1 << 20},
        {"qp_type": 77},
        {"recv_cq": None},
    ],
)
def test_what_the_device_cannot_have_is_refused(device: str, changes: dict[str, Any]) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    refused(lambda: QP(pd, init_attr(cq, **changes)), errno.EINVAL)


@pytest.mark.parametrize(
    "kind", [e.IBV_QPT_RAW_PACKET, e.IBV_QPT_XRC_SEND, e.IBV_QPT_XRC_RECV, e.IBV_QPT_DRIVER]
)
def test_kinds_that_are_not_emulated_are_not_supported(device: str, kind: int) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    refused(lambda: QP(pd, init_attr(cq, qp_type=kind)), errno.EOPNOTSUPP)


def extended(pd: PD, cq: CQ, **changes: Any) -> QPInitAttrEx:
    attr = QPInitAttrEx(qp_type=RC, scq=cq, rcq=cq, cap=QPCap(), pd=pd)
    attr.comp_mask = e.IBV_QP_INIT_ATTR_PD
    for name, value in changes.items():
        setattr(attr, name, value)
    return attr


def test_a_context_creates_with_extended_attributes(device: str) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    assert QP(context, extended(pd, cq), QPAttr()).qp_state == e.IBV_QPS_INIT
    refused(lambda: QP(context, extended(pd, cq, comp_mask=0)), errno.EINVAL)
    flags = e.IBV_QP_INIT_ATTR_PD | e.IBV_QP_INIT_ATTR_CREATE_FLAGS
    assert QP(context, extended(pd, cq, comp_mask=flags)).qp_num
    refused(
        lambda: QP(context, extended(pd, cq, comp_mask=flags, create_flags=2)), errno.EOPNOTSUPP
    )
    hashing = e.IBV_QP_INIT_ATTR_PD | e.IBV_QP_INIT_ATTR_RX_HASH
    refused(lambda: QP(context, extended(pd, cq, comp_mask=hashing)), errno.EOPNOTSUPP)


def test_creator_and_attributes_must_fit(device: str) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    for creator, attr in ((context, init_attr(cq)), (pd, extended(pd, cq)), (cq, init_attr(cq))):
        with pytest.raises(TypeError):
            QP(creator, attr)  # type: ignore[arg-type]
    with pytest.raises(PyverbsUserError, match="expected a CQ"):
        QPInitAttr(scq=pd)  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="expected an SRQ"):
        QPInitAttr(srq=cq)  # type: ignore[arg-type]


def test_parts_of_two_devices_do_not_fit() -> None:
    with devices(2) as found:
        first, second = (Context(name=device.name) for device in found)
        pd, foreign = PD(first), CQ(second, 10)
        refused(lambda: QP(pd, init_attr(foreign)), errno.EINVAL)


@pytest.mark.parametrize("parent", ["context", "pd", "cq"])
def test_closing_what_it_needs_closes_it(device: str, parent: str) -> None:
    endpoint = Endpoint(device)
    port = endpoint.context.port
    getattr(endpoint, parent).close()
    with pytest.raises(PyverbsUserError, match="closed"):
        print(endpoint.qp.qp_state)
    with port.nic.engine() as engine:
        assert not engine.qps.table.in_use.any()
    endpoint.qp.close()
    endpoint.close()


@pytest.mark.slow
def test_a_queue_pair_that_nobody_holds_is_destroyed(device: str) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    attr = init_attr(cq)
    for _ in range(2 * context.query_device().max_qp):
        QP(pd, attr)
        gc.collect(0)


def test_numbers_are_not_given_again(device: str) -> None:
    context = Context(name=device)
    pd, cq = PD(context), CQ(context, 10)
    numbers = []
    for _ in range(5):
        with QP(pd, init_attr(cq)) as qp:
            numbers.append(qp.qp_num)
    assert len(set(numbers)) == 5
    assert all(1 < number < 1 << 24 for number in numbers)


# States and attributes


def test_attributes_can_be_queried(device: str) -> None:
    client, server = connected(device)
    attr, how = client.qp.query(STATE)
    assert attr.qp_state == attr.cur_qp_state == e.IBV_QPS_RTS
    assert attr.dest_qp_num == server.qp.qp_num
    assert (attr.path_mtu, attr.timeout, attr.retry_cnt) == (e.IBV_MTU_1024, 14, 7)
    assert (attr.max_rd_atomic, attr.max_dest_rd_atomic) == (4, 4)
    assert attr.ah_attr.is_global == 1
    assert attr.ah_attr.dgid == client.context.query_gid(1, 0).gid
    assert (attr.cap.max_send_wr, how.cap.max_recv_wr, how.max_inline_data) == (31, 31, 64)
    assert how.send_cq is client.cq
    assert attr.sq_draining == 0
    assert "Dest QP number" in str(attr)


def test_no_path_carries_more_than_the_port() -> None:
    with devices(1, mtu_bytes=1024) as found:
        endpoint = Endpoint(found[0].name)
        active = endpoint.context.query_port(1).active_mtu
        assert active == e.IBV_MTU_1024
        attr = QPAttr(path_mtu=active + 1)
        attr.ah_attr = endpoint.path
        attr.dest_qp_num = endpoint.qp.qp_num
        endpoint.qp.to_rtr(attr)
        assert endpoint.qp.query(STATE)[0].path_mtu == active


@pytest.mark.parametrize(
    ("like", "nbytes", "status", "kinds"),
    [
        ("soft-roce", 1024, SUCCESS, []),
        ("soft-roce", 1025, SUCCESS, ["refused_call"]),
        ("connectx", 1025, e.IBV_WC_LOC_LEN_ERR, ["send_length"]),
    ],
)
def test_a_datagram_is_as_long_as_the_ports_mtu(like, nbytes, status, kinds) -> None:
    with devices(1, mtu_bytes=1024, like=like) as found:
        client, server = connected(found[0].name, UD)
        server.qp.post_recv(server.recv_wr(0, 4096))
        request = client.send_wr(length=nbytes)
        request.set_wr_ud(client.ah, server.qp.qp_num, QKEY)
        client.qp.post_send(request)
        assert [wc.status for wc in poll(client.cq)] == [status]
        assert [each["kind"] for each in findings()] == kinds
        if status == SUCCESS:
            request = client.send_wr(length=8)
            request.set_wr_ud(client.ah, server.qp.qp_num, QKEY)
            client.qp.post_send(request)
            assert poll(server.cq)[0].byte_len == 40 + (8 if kinds else nbytes)


def test_there_is_one_p_key(device: str) -> None:
    endpoint = Endpoint(device)
    assert endpoint.context.query_port(1).pkey_tbl_len == 1
    attr = QPAttr()
    attr.pkey_index = 1
    endpoint.qp.modify(attr, e.IBV_QP_PKEY_INDEX)
    assert endpoint.qp.query(STATE)[0].pkey_index == 0


def test_a_new_queue_pair_has_no_path(device: str) -> None:
    attr, _ = Endpoint(device).qp.query(STATE)
    assert attr.ah_attr.is_global == 0
    assert attr.ah_attr.dgid is None


def test_setting_a_path_copies_it() -> None:
    attr, path = QPAttr(), AHAttr(sl=3)
    attr.ah_attr = path
    path.sl = 4
    attr.ah_attr.sl = 5
    assert attr.ah_attr.sl == 3
    attr.ah_attr = None  # type: ignore[assignment]
    assert attr.ah_attr.sl == 3
    attr.alt_ah_attr = path
    assert (attr.alt_ah_attr.sl, attr.ah_attr.sl) == (4, 3)


def test_steps_between_are_taken_where_needed(device: str) -> None:
    context = Context(name=device)
    qp = QP(PD(context), init_attr(CQ(context, 10), qp_type=UD))
    attr = QPAttr()
    attr.qkey = QKEY
    qp.to_rts(attr)
    assert qp.qp_state == e.IBV_QPS_RTS
    assert qp.query(0)[0].qkey == QKEY
    qp.modify(QPAttr(qp_state=e.IBV_QPS_RESET), STATE)
    assert qp.qp_state == e.IBV_QPS_RESET


@pytest.mark.parametrize(
    ("change", "mask"),
    [
        ({"qp_state": e.IBV_QPS_RTR}, STATE),
        ({"qp_state": 99}, STATE),
        ({"qp_state": e.IBV_QPS_RTS}, STATE | e.IBV_QP_TIMEOUT),
        ({"timeout": 32}, e.IBV_QP_TIMEOUT),
        ({}, e.IBV_QP_CAP),
    ],
)
def test_illegal_modifications_are_refused_and_change_nothing(
    device: str, change: dict[str, int], mask: int
) -> None:
    client, _ = connected(device)
    attr = QPAttr()
    for name, value in change.items():
        setattr(attr, name, value)
    refused(lambda: client.qp.modify(attr, mask), errno.EINVAL)
    assert client.qp.qp_state == e.IBV_QPS_RTS


def test_a_path_without_a_gid_is_refused(device: str) -> None:
    endpoint = Endpoint(device)
    attr = QPAttr()
    refused(lambda: endpoint.qp.to_rtr(attr), errno.EINVAL)
    attr.ah_attr = endpoint.path
    attr.ah_attr = _at_gid_index(endpoint, 3)
    refused(lambda: endpoint.qp.to_rtr(attr), errno.EINVAL)
    assert endpoint.qp.qp_state == e.IBV_QPS_INIT


def _at_gid_index(endpoint: Endpoint, index: int) -> AHAttr:
    path = endpoint.path
    path.sgid_index = index
    return path


def test_a_drained_send_queue_is_told(device: str) -> None:
    client, _ = connected(device)
    attr = QPAttr(qp_state=e.IBV_QPS_SQD)
    attr.en_sqd_async_notify = 1
    client.qp.modify(attr, STATE | e.IBV_QP_EN_SQD_ASYNC_NOTIFY)
    assert async_event(client.context) == e.IBV_EVENT_SQ_DRAINED
    assert client.qp.query(0)[0].sq_draining == 0


def test_enhanced_connections_are_those_of_no_vendor(device: str) -> None:
    qp = Endpoint(device).qp
    assert qp.query_ece().vendor_id == 0
    qp.set_ece(ECE())
    refused(lambda: qp.set_ece(ECE(vendor_id=5)), errno.EOPNOTSUPP)
    assert qp.query_data_in_order(e.IBV_WR_SEND) == 0
    assert "0x5" in str(ECE(vendor_id=5))
