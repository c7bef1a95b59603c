"""Explains the mistakes that a sanitizer reports. ``qp`` is the record of the step's queue pair."""

from __future__ import annotations

from typing import Any

from emulator.findings.reasons import Act, Reason
from emulator.findings.requester import name_of_send
from emulator.findings.responder import name_of_receive
from emulator.roce.engine import RoceEngine
from emulator.roce.state import Step
from emulator.sanitizer.state import Mistake

_FENCE = "post it with IBV_SEND_FENCE, or after that completion"
_KEEP = "free it after the last completion and ibv_dereg_mr"


def race(engine: RoceEngine, qp: Any, mistake: Mistake, step: Step, detail: int) -> Reason:
    """Explain a mistake. The post of a peer's request is left to the caller."""
    if mistake == Mistake.CHANGED_TARGET and step == Step.WRITE:
        cause = "the target of a peer's WRITE was changed after its post, while a card may write it"
        remedy = "change it before the peer may post, or after the WRITE has arrived"
        return Reason("changed_buffer", cause, remedy, (Act("posted", detail),))
    if mistake == Mistake.CHANGED_TARGET:
        name = "receive" if step == Step.RECEIVE else "READ or atomic"
        cause = f"the target of a {name} was changed before its poll, while a card may write it"
        remedy = "change it only before the post, or after the completion"
        return Reason("changed_buffer", cause, remedy, (Act("posted", detail),))
    subject, acts = _request_of(engine, qp, step)
    if mistake == Mistake.CHANGED:
        cause = f"the buffer of a {subject} was changed after the post, before the NIC had read it"
        acts += (Act("changed before the poll", detail, makes_place=False),)
        return Reason("changed_buffer", cause, "change it only after the completion", acts)
    if mistake == Mistake.FREED:
        cause = f"{subject} uses region {detail:#x}, whose memory was freed"
        return Reason("freed_buffer", cause, _KEEP, acts, detail)
    acts += (Act("earlier request posted", detail),)
    if mistake == Mistake.SENDS_UNFETCHED:
        cause = f"{subject} takes bytes that an earlier READ or atomic may not have written yet"
    else:
        cause = f"{subject} changes remote bytes that an earlier READ may not have read yet"
    return Reason("missing_fence", cause, _FENCE, acts)


def _request_of(engine: RoceEngine, qp: Any, step: Step) -> tuple[str, tuple[Act, ...]]:
    if step in (Step.WRITE, Step.ACCESS):
        return f"a peer's {'WRITE' if step == Step.WRITE else 'READ or atomic'}", ()
    if step == Step.RECEIVE:
        receive = engine.qps.current_receive(qp)
        return name_of_receive(receive), (Act("receive posted", receive.origin),)
    positions = {Step.POST: qp.sq_tail - 1, Step.GATHER: qp.sq_next, Step.FETCH: qp.sq_head}
    send = engine.qps.send_at(qp, positions[step])
    return name_of_send(send), (Act("posted", send.origin),)


def poisoned_buffer(address: int, nbytes: int, post_origin: int, free_origin: int) -> Reason:
    """Explain a buffer that AddressSanitizer does not let the program use."""
    cause = f"a request's buffer of {nbytes} bytes at {address:#x}"
    acts = Act("posted", post_origin), Act("freed", free_origin)
    if free_origin:
        return Reason("freed_buffer", f"{cause} was freed", _KEEP, acts)
    cause += " exceeds its block or variable, or that is out of scope"
    return Reason("freed_buffer", cause, "correct its length or its lifetime", acts)
