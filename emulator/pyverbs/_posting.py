"""Converts pyverbs work requests to records of the transport engine, and posts them."""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from emulator.devices.attributes import OPCODES
from emulator.devices.port import Port
from emulator.injection.injector import InjectedError
from emulator.pyverbs._structure import signed64
from emulator.pyverbs.libibverbs_enums import ibv_qp_create_send_ops_flags
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError
from emulator.pyverbs.wr import Element, RecvWR, SendWR
from emulator.roce.attributes import QpCaps
from emulator.roce.engine import RoceEngine
from emulator.roce.state import RQE, WQE
from emulator.wire.gid import gid_halves
from kvlane.errors import QueueFullError, VerbsError
from kvlane.transport.verbs.enums import MwType, QpType, SendFlags, WrOpcode
from kvlane.transport.verbs.records import RecordArray, new_records

if TYPE_CHECKING:
    from emulator.pyverbs.mr import MW, MWBind


_O = WrOpcode
_WITH_IMMEDIATE = (_O.RDMA_WRITE_WITH_IMM, _O.SEND_WITH_IMM)
WITH_PAYLOAD = (*_WITH_IMMEDIATE, _O.RDMA_WRITE, _O.SEND)


_OPERATION_BITS: dict[int, int] = {
    _O.FLUSH: int(ibv_qp_create_send_ops_flags.IBV_QP_EX_WITH_FLUSH),
    _O.ATOMIC_WRITE: int(ibv_qp_create_send_ops_flags.IBV_QP_EX_WITH_ATOMIC_WRITE),
}


def operation_bit(opcode: int) -> int:
    """Return the ``IBV_QP_EX_WITH_`` flag of an operation."""
    return _OPERATION_BITS.get(opcode, 1 << opcode)


def chain[Request: (SendWR, RecvWR)](first: Request) -> Iterator[Request]:
    """Yield the work requests of a linked list."""
    request: Request | None = first
    while request is not None:
        yield request
        request = request.next_wr


def put_elements(record: Any, elements: Sequence[Element]) -> None:
    """Write a scatter/gather list into a WQE or RQE."""
    record.num_sge = len(elements)
    record.length = sum(element.length for element in elements)
    for i, element in enumerate(elements):
        record.sge_addr[i] = signed64(element.addr)
        record.sge_length[i] = element.length
        record.sge_lkey[i] = element.lkey


def put_destination(record: Any, wr: SendWR, port: Port) -> None:
    """Write a datagram's destination into a WQE."""
    assert wr.ah is not None
    path = wr.ah.path
    record.ud_hi, record.ud_lo = gid_halves(path.dgid)
    record.ud_local_hi, record.ud_local_lo = gid_halves(port.gids[path.sgid_index])
    record.ud_port = port.udp_port_of(path.dgid)
    record.ud_traffic_class = path.traffic_class
    record.ud_flow_label = path.flow_label
    record.ud_qpn = wr.remote_qpn
    record.ud_qkey = wr.remote_qkey


def drop_long_datagrams(works: RecordArray, port: Port) -> None:
    """Have datagrams beyond the MTU complete unsent, as ``c/verbs/posting.c`` does."""
    for work in works:
        if work.length > port.mtu.nbytes:
            line = (
                f"a datagram of {work.length} bytes exceeds the MTU, so it completes unsent; "
                f"send at most {port.mtu.nbytes}"
            )
            port.device.watch.findings.add_refusal(line, int(work.origin), is_probe=False)
            work.length = work.num_sge = work.ud_qpn = 0


def put_bind(record: Any, wr: SendWR) -> None:
    """Write the parameters of a window bind into a WQE."""
    assert wr.window is not None
    assert wr.bind_info is not None
    record.mw_key = wr.window.rkey
    record.mw_new_key = wr.window_key
    record.mw_lkey = wr.bind_info.mr.lkey
    record.mw_addr = signed64(wr.bind_info.addr)
    record.mw_length = wr.bind_info.length
    record.mw_access = wr.bind_info.mw_access_flags


def send_record(wr: SendWR, port: Port) -> Any:
    """The WQE of a send work request that ``refuse_send`` has accepted."""
    record = new_records(WQE, 1)[0]
    record.wr_id = signed64(wr.wr_id)
    record.origin = port.program.post_send()
    record.opcode = wr.opcode
    record.send_flags = wr.send_flags
    record.imm = socket.ntohl(wr.imm_data) if wr.opcode in _WITH_IMMEDIATE else wr.imm_data
    record.remote_addr = signed64(wr.remote_addr)
    record.rkey = wr.remote_key
    record.compare_add = signed64(wr.compare_add)
    record.swap = signed64(wr.swap)
    if wr.flush is not None:
        record.feth, record.flush_length = wr.flush
    put_elements(record, wr.elements[: wr.num_sge])
    if wr.ah is not None:
        put_destination(record, wr, port)
    if wr.opcode == WrOpcode.BIND_MW:
        put_bind(record, wr)
    return record


def receive_record(wr: RecvWR, port: Port) -> Any:
    """The RQE of a receive work request."""
    record = new_records(RQE, 1)[0]
    record.wr_id = signed64(wr.wr_id)
    record.origin = port.program.post()
    put_elements(record, wr.elements[: wr.num_sge])
    return record


def bind_request(mw: MW, bind: MWBind) -> SendWR:
    """Return the work request that binds a type 1 window."""
    wr = SendWR(wr_id=bind.wr_id, opcode=WrOpcode.BIND_MW, send_flags=bind.send_flags)
    wr.set_bind_wr(mw, bind.info)
    return wr


def refuse_elements(wr: SendWR | RecvWR, max_sge: int) -> int:
    """Check a work request's scatter/gather list; return an errno, or 0 if it is valid."""
    return 0 if 0 <= wr.num_sge <= min(max_sge, len(wr.elements)) else errno.EINVAL


def refuse_send(wr: SendWR, kind: int, caps: QpCaps, too_large: int) -> int:
    """Return 0 for a valid send, else an errno: ``too_large`` if it exceeds ``caps``."""
    if wr.opcode not in OPCODES[kind] or (kind == QpType.UD and wr.ah is None):
        return errno.EINVAL
    if wr.opcode == WrOpcode.BIND_MW and (wr.window is None or wr.window.type != MwType.TYPE_2):
        return errno.EINVAL
    if wr.opcode == WrOpcode.FLUSH and wr.flush is None:
        return errno.EINVAL
    # The inline limit does not apply to the 8 bytes of an ATOMIC WRITE.
    if wr.send_flags & SendFlags.INLINE and wr.opcode != WrOpcode.ATOMIC_WRITE:
        length = sum(element.length for element in wr.elements[: wr.num_sge])
        if wr.opcode not in WITH_PAYLOAD:
            return errno.EINVAL
        if length > caps.max_inline_data:
            return too_large
    return refuse_elements(wr, caps.max_send_sge) and too_large


def join_records(records: Sequence[Any]) -> RecordArray:
    """Copy records into one array."""
    out = new_records(records[0].dtype, len(records))
    for i, record in enumerate(records):
        out[i] = record
    return out


def post_prefix(post: Callable[[RecordArray], None], records: Sequence[Any]) -> tuple[int, int]:
    """Post as many records as there is room for; return their number and an errno or 0.

    ``post`` takes all of an array or none of it.
    """
    if len(records) > 1 and _post_code(post, records) == 0:
        return len(records), 0
    for posted, record in enumerate(records):
        code = _post_code(post, [record])
        if code:
            return posted, code
    return len(records), 0


def _post_code(post: Callable[[RecordArray], None], records: Sequence[Any]) -> int:
    try:
        post(join_records(records))
    except QueueFullError:
        return errno.ENOMEM
    except VerbsError:
        return errno.EINVAL
    return 0


def post_list[Request: (SendWR, RecvWR)](
    port: Port,
    first: Request,
    bad_wr: Request | None,
    failed: str,
    *,
    refuse: Callable[[Request], int],
    admit: Callable[[int], None],
    record: Callable[[Request], Any],
    post: Callable[[RoceEngine, RecordArray], None],
) -> None:
    """Post linked work requests until one is refused; copy that one to ``bad_wr`` and raise.

    ``admit`` shows a request to the plan of faults, with the number of those before it.
    """
    requests = list(chain(first))
    records: list[Any] = []
    refused = 0
    for request in requests:
        if refused := refuse(request):
            break
        try:
            admit(len(records))
        except InjectedError as error:
            refused = error.errno or errno.EIO
            break
        records.append(record(request))
    with port.nic.engine() as engine:
        posted, code = post_prefix(lambda batch: post(engine, batch), records)
    if code or refused:
        if bad_wr is not None:
            bad_wr.take(requests[posted])
        raise PyverbsRDMAError(failed, code or refused)
