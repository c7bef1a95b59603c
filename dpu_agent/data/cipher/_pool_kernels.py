"""Lend the units of a pool to borrowers, in the order of their requests.

The lowest free units go first, so only as many pages are touched as were ever needed at once.
A borrower that has units must leave the reserve free, so a frozen host cannot take them all.
"""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.data.cipher.pool_state import BORROWER, NO_UNIT, Borrower, Pool, borrower_at, pool_at
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native._eventfd_kernels import ring
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.rawmem import stack_words, words_at
from kvlane.kernels.native.records import NULL, Address

assert (BORROWER.names or ())[0] == "granted"


@kernel
def _lowest_run(pool: Pool, units: int) -> int:
    """Return the first of so many free units in a row, or ``NO_UNIT``."""
    check(0 < units <= pool.unit_count)  # a longer request would wait for ever
    taken = words_at(pool.taken, pool.unit_count)
    length = 0
    for unit in range(pool.unit_count):
        length = 0 if taken[unit] else length + 1
        if length == units:
            return unit + 1 - units
    return NO_UNIT


@kernel
def _mark(pool: Pool, borrower: Borrower, first: int, units: int, is_taken: int) -> None:
    check(0 <= first <= first + units <= pool.unit_count)
    taken = words_at(pool.taken, pool.unit_count)
    for unit in range(first, first + units):
        check(taken[unit] != is_taken)  # no unit is lent twice, or returned twice
        taken[unit] = is_taken
    change = units if is_taken else -units
    pool.free_units -= change
    borrower.held_units += change
    check(0 <= borrower.held_units <= pool.unit_count - pool.free_units)
    if CHECKS:
        check(taken.sum() + pool.free_units == pool.unit_count)


@kernel
def _replace_waiting(pool: Pool, former: Address[Borrower], address: Address[Borrower]) -> None:
    """Let the link that leads to ``former`` lead to ``address``; NULL is the end of the queue."""
    if pool.first_waiting == former:
        pool.first_waiting = address
        return
    check(pool.first_waiting != NULL)
    before = borrower_at(pool.first_waiting, 0)
    while before.next_waiting != former:
        check(before.next_waiting != NULL)  # ``former`` is in the queue
        before = borrower_at(before.next_waiting, 0)
    before.next_waiting = address


@kernel
def _grant(pool: Pool, awake: Address[Borrower]) -> None:
    """Serve the queue, and wake all who get units but the borrower at ``awake``."""
    scratch = stack_words(1)
    address = pool.first_waiting
    while address != NULL:
        borrower = borrower_at(address, 0)
        units = borrower.wanted_units
        check(units > 0 and borrower.granted == NO_UNIT)  # a served borrower has left the queue
        check(borrower.next_waiting != address)
        if borrower.held_units == 0 or pool.free_units - units >= pool.reserved_units:
            first = _lowest_run(pool, units)
            if first == NO_UNIT:
                return  # shorter requests must not pass, or a long one would starve
            _mark(pool, borrower, first, units, 1)
            _replace_waiting(pool, address, borrower.next_waiting)
            store_release(address, first)
            if address != awake:
                ring(borrower.wake_fd, Address(as_int(scratch.ctypes.data)))
        address = borrower.next_waiting


@kernel
def _change_request(pool: Pool, address: Address[Borrower], units: int) -> None:
    borrower = borrower_at(address, 0)
    if borrower.granted != NO_UNIT:
        _mark(pool, borrower, borrower.granted, borrower.wanted_units, 0)
    elif borrower.wanted_units > 0:
        _replace_waiting(pool, address, borrower.next_waiting)
    borrower.granted = NO_UNIT
    borrower.wanted_units = units
    borrower.next_waiting = NULL
    if units > 0:
        _replace_waiting(pool, NULL, address)
    _grant(pool, address)


@kernel
def borrow(address: Address[Borrower], units: int) -> int:
    """Return the first of so many units in a row for a borrower.

    After ``NO_UNIT`` the request waits, and the same call succeeds once the borrower is woken.
    A call for 0 units withdraws the request.
    """
    borrower = borrower_at(address, 0)
    if borrower.wanted_units == units and load_acquire(address) == NO_UNIT:
        return NO_UNIT
    pool = pool_at(borrower.pool, 0)
    enter(pool.gate)
    if borrower.wanted_units != units:
        _change_request(pool, address, units)
    first = borrower.granted
    if first != NO_UNIT:
        check(0 < units <= borrower.held_units)
        borrower.granted = NO_UNIT
        borrower.wanted_units = 0
    leave(pool.gate)
    return int(first)


@kernel
def give_back(address: Address[Borrower], first: int, units: int) -> None:
    """Free borrowed units, which neither a thread nor the NIC uses any more."""
    borrower = borrower_at(address, 0)
    pool = pool_at(borrower.pool, 0)
    enter(pool.gate)
    _mark(pool, borrower, first, units, 0)
    _grant(pool, NULL)
    leave(pool.gate)
