"""``real_pyverbs PORT [HOST]``: each end writes 1 MiB to the other, with rdma-core's pyverbs."""

from __future__ import annotations

import random
import sys
from typing import Any

from pyverbs import enums as e
from pyverbs.addr import GID, AHAttr, GlobalRoute
from pyverbs.cq import CQ
from pyverbs.device import Context, get_device_list
from pyverbs.mr import MR
from pyverbs.pd import PD
from pyverbs.qp import QP, QPAttr, QPCap, QPInitAttr
from pyverbs.wr import SGE, SendWR

from tests.c_programs.side_channel import SideChannel

NBYTES = 1 << 20


def _connect(qp: Any, gid: str, qp_num: int) -> None:
    attr = QPAttr()
    attr.ah_attr = AHAttr(is_global=1, gr=GlobalRoute(dgid=GID(gid)), port_num=1)
    attr.dest_qp_num, attr.timeout, attr.retry_cnt = qp_num, 16, 7
    attr.qp_access_flags = e.IBV_ACCESS_REMOTE_WRITE
    qp.to_rts(attr)


def main(*address: str) -> None:
    """Write to the other end, and compare the bytes that it wrote."""
    channel = SideChannel(*address)
    context = Context(name=get_device_list()[0].name.decode())
    pd, cq = PD(context), CQ(context, 1)
    source = MR(pd, NBYTES, e.IBV_ACCESS_LOCAL_WRITE)
    target = MR(pd, NBYTES, e.IBV_ACCESS_LOCAL_WRITE | e.IBV_ACCESS_REMOTE_WRITE)
    source.write(random.Random(channel.is_client).randbytes(NBYTES), NBYTES)
    qp = QP(pd, QPInitAttr(qp_type=e.IBV_QPT_RC, scq=cq, rcq=cq, cap=QPCap()))
    _connect(qp, *channel.swap([context.query_gid(1, 0).gid, qp.qp_num]))
    write = SendWR(opcode=e.IBV_WR_RDMA_WRITE, num_sge=1, sg=[SGE(source.buf, NBYTES, source.lkey)])
    write.set_wr_rdma(*channel.swap([target.rkey, target.buf]))
    qp.post_send(write)
    while not (completions := cq.poll()[1]):
        pass
    assert completions[0].status == e.IBV_WC_SUCCESS
    channel.swap("written")
    assert target.read(NBYTES, 0) == random.Random(not channel.is_client).randbytes(NBYTES)
    print(f"WRITE: all {NBYTES} bytes are right")


if __name__ == "__main__":
    main(*sys.argv[1:])
