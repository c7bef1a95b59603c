"""Service id resolution (SIDR): finding the queue pair of a datagram service."""

from __future__ import annotations

import pytest

from emulator.cm.events import (
    ServiceRequest,
    ServiceResponse,
    Unreachable,
)
from emulator.cm.manager import CmOptions
from emulator.wire.cm import (
    SidrStatus,
)
from tests.support.roce.cm_pair import (
    SERVICE,
    CmPair,
    asked,
    nothing,
)


def test_a_datagram_service_names_its_queue_pair() -> None:
    pair, comm_id, question = asked()
    assert question.req.private_data.rstrip(b"\0") == b"hello"
    assert question.gid == pair.a.gid
    pair.b.manager.answer_service(question.comm_id, 0x77, 0x01234567, b"yes", pair.now)
    pair.settle()
    (answer,) = pair.a.told(ServiceResponse)
    assert answer.comm_id == comm_id
    assert (answer.rep.status, answer.rep.qpn, answer.rep.qkey) == (0, 0x77, 0x01234567)
    assert answer.rep.private_data.rstrip(b"\0") == b"yes"
    assert len(pair.a.manager) == 0


@pytest.mark.parametrize("how", ["reject", "abandon"])
def test_a_datagram_service_may_refuse(how: str) -> None:
    pair, _, question = asked()
    if how == "reject":
        pair.b.manager.reject(question.comm_id, b"no", pair.now)
    else:
        pair.b.manager.abandon(question.comm_id, pair.now)
    pair.settle()
    assert [e.rep.status for e in pair.a.told(ServiceResponse)] == [SidrStatus.REJECTED_BY_PROVIDER]


def test_an_unknown_datagram_service() -> None:
    pair = CmPair()
    pair.a.manager.resolve_service(pair.b.gid, SERVICE + 1, b"", pair.now)
    pair.settle()
    (answer,) = pair.a.told(ServiceResponse)
    assert answer.rep.status == SidrStatus.SERVICE_ID_NOT_SUPPORTED


def test_a_repeated_question_gets_the_answer_again() -> None:
    pair, _, question = asked()
    pair.to_a = nothing
    pair.b.manager.answer_service(question.comm_id, 0x77, 1, b"", pair.now)
    pair.settle()
    pair.to_a = list
    pair.tick()
    pair.settle()
    assert pair.b.names() == ["SidrRep", "SidrRep"]
    assert len(pair.b.told(ServiceRequest)) == 1
    assert len(pair.a.told(ServiceResponse)) == 1


def test_a_question_that_nobody_answers() -> None:
    pair = CmPair(CmOptions(response_timeout_code=16, max_retries=2))
    pair.to_b = nothing
    comm_id = pair.a.manager.resolve_service(pair.b.gid, SERVICE, b"", pair.now)
    while pair.tick():
        pair.settle()
    assert pair.a.told(Unreachable) == [Unreachable(comm_id)]
    assert pair.a.names() == ["SidrReq"] * 3
