"""The loop of a ``Pump``."""

from __future__ import annotations

from kvlane.kernels.jit import kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._scheduling_kernels import try_spinning
from kvlane.kernels.native.rawmem import accessor, keep, stack_words
from kvlane.kernels.native.records import Address, dtype_of
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import FAULT, VerbCalls
from kvlane.transport.verbs.records import Wc

IDLE = -2
_TURN_NS = 300_000


class Pumping:
    """The state of a pump between its turns."""

    cq: int
    owed_sleeps: int  # as a ``Spinner``


PUMPING, _pumping_at = dtype_of(Pumping), accessor(Pumping)


@kernel
def pump(
    calls: VerbCalls, address: Address[Pumping], completions: Address[Wc], most: int, spin_ns: int
) -> int:
    """Drive the device for one turn at most; return the number of completions as soon as there are
    some, ``IDLE`` after ``spin_ns`` without work, or ``FAULT``."""
    pumping, clock = _pumping_at(address, 0), stack_words(2)
    start = now = worked_at = monotonic_ns(clock.ctypes.data)
    result = 0
    while result == 0 and now - start < _TURN_NS and not (now > start and verbs.is_wanted(calls)):
        worked = verbs.progress(calls, now)
        result = FAULT if worked == FAULT else verbs.poll_cq(calls, pumping.cq, completions, most)
        now = monotonic_ns(clock.ctypes.data)
        if worked != 0:
            worked_at = now
        elif result == 0:
            spins = now - worked_at < spin_ns and try_spinning(pumping, now - worked_at)
            result = 0 if spins else IDLE
    keep(clock)
    return result
