"""The requests that fail in the strict profile once a context's card is reset or removed.

Linux then destroys the context's objects, and answers each of its calls with EIO.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable

from emulator.ibverbs.layout import RECV_QUEUES
from emulator.ibverbs.port import ProgramPort
from emulator.injection.injector import InjectedError
from emulator.roce.attributes import QpAttributes, QpMask
from emulator.roce.engine import RoceEngine
from kvlane.transport.verbs.enums import QpState

CONTEXT_FAILED, CONTEXT_REMOVED = 1, 2
"""The values of ``failed`` in a context's page, beside 0."""
_CALLS_OF_LINUX = (
    *("alloc_", "create_", "reg_", "rereg_", "modify_", "resize_", "query_"),
    *("dealloc_", "destroy_", "dereg_", "cancel_"),
)
_FINDING_OF_FULL_QUEUE = "explain_full_queue"
"""Queues fill because nothing completes, which is no mistake of the program."""


def refuse_after_removal(request: str) -> None:
    """Raise ``InjectedError`` for a request that needs the card."""
    if request.startswith(_CALLS_OF_LINUX) or request == _FINDING_OF_FULL_QUEUE:
        raise InjectedError(errno.EIO, os.strerror(errno.EIO))


def silence_queue_pairs(port: ProgramPort, engine: RoceEngine, indices: Iterable[int]) -> None:
    """Drop the present and later requests of queue pairs, without a completion or an event."""
    for index in indices:
        port.bridge.queues.owner[[index, RECV_QUEUES + index]] = 0
        port.forget(port.qp_events, engine.qps.number(index))
        engine.qps.modify(index, QpAttributes(qp_state=QpState.RESET), QpMask.STATE)
