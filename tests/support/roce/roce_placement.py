"""Requests and connections for tests of ATOMIC WRITE and FLUSH."""

from __future__ import annotations

from typing import Any

from emulator.wire.feth import Feth, Placement, Selectivity
from kvlane.transport.verbs.enums import AccessFlags, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.roce.roce_pair import ALL_ACCESS, Pair, Port, Region
from tests.support.roce.roce_script import (
    Script,
)
from tests.support.roce.roce_work import towards, work

FLUSHABLE = ALL_ACCESS | AccessFlags.FLUSH_GLOBAL
PERMITS_ALL = int(FLUSHABLE | AccessFlags.FLUSH_PERSISTENT)
GLOBAL = Feth(Placement.GLOBAL)
WHOLE = Feth(Placement.GLOBAL, Selectivity.REGION)
VALUE = bytes(range(1, 9))


def permit(port: Port, access: int = PERMITS_ALL) -> None:
    """Set the access that the queue pair grants its peer."""
    port.engine.qps.table[port.qp].access = access


def flush(region: Region, feth: Feth = GLOBAL, length: int = 8, **fields: int) -> Any:
    return work(WrOpcode.FLUSH, feth=feth.word, flush_length=length, **towards(region), **fields)


def bind(window: int, region: Region, access: int) -> Any:
    return work(
        WrOpcode.BIND_MW,
        mw_key=window,
        mw_new_key=5,
        mw_lkey=region.key,
        mw_addr=region.addr,
        mw_length=32,
        mw_access=int(access),
    )


def flushing_pair(options: QpOptions | None = None) -> tuple[Pair, Region]:
    pair = Pair() if options is None else Pair(options=options)
    permit(pair.b)
    return pair, pair.b.region(64, FLUSHABLE)


def flushing_script(options: QpOptions | None = None) -> tuple[Script, Region]:
    script = Script() if options is None else Script(options=options)
    permit(script.port)
    return script, script.port.region(64, FLUSHABLE)
