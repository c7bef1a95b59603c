"""The room queue, which decides who gets a memory tier's free room next, and when a wait ends.

Each waiter has a ticket. Its client polls for turns, reserves, and only then takes the ticket out.
So the queue records no grants, and none can leak.

Invariants, which ``is_sound`` checks:

1. The tickets form one list, in the order of their arrival.
2. The queue's counts are the sums over that list.
3. The store counts each ticket as a waiter, so that no new STORE or prefetch overtakes it.
4. A ticket asks for its next block at least. Only a promotion may ask for nothing.
"""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._slot_kernels import Ledger
from dpu_agent.cache.store import CROWDED_FACTOR
from dpu_agent.data.tiering.room_state import (
    ABSENT_NS,
    ALL_CONNECTIONS,
    LONGEST_WAIT_NS,
    PATIENCE_NS,
    RoomClient,
    RoomQueue,
    Ticket,
    client_at,
    queue_at,
    ticket_at,
)
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native._eventfd_kernels import ring
from kvlane.kernels.native.atomics import fetch_add, load_acquire
from kvlane.kernels.native.rawmem import accessor, stack_words
from kvlane.kernels.native.records import NULL, Address

_ledger_at = accessor(Ledger)


@kernel
def queue_of(client_address: Address[RoomClient]) -> RoomQueue:
    return queue_at(client_at(client_address, 0).queue, 0)


@kernel
def wake_tier_thread(queue: RoomQueue) -> None:
    """Wake the tier thread. No shortage and no ticket does so again before its turn."""
    queue.short_below_bytes = 0
    queue.will_wake = 1
    queue.wakes += 1
    if queue.wake_fd >= 0:
        scratch = stack_words(1)
        ring(queue.wake_fd, Address(as_int(scratch.ctypes.data)))


@kernel
def _link(queue: RoomQueue, older: Address[Ticket], younger: Address[Ticket]) -> None:
    if older == NULL:
        queue.oldest = younger
    else:
        ticket_at(older, 0).younger = younger
    if younger == NULL:
        queue.youngest = older
    else:
        ticket_at(younger, 0).older = older


@kernel
def _count(queue: RoomQueue, ticket: Ticket, change: int) -> None:
    client_at(ticket.client, 0).tickets += change
    queue.tickets += change
    queue.awaited_bytes += change * ticket.all_bytes
    if ticket.is_promotion and ticket.first_bytes > 0:
        queue.promotions += change
    fetch_add(queue.waiting, change)
    check(0 <= client_at(ticket.client, 0).tickets <= queue.tickets)
    check(0 <= queue.promotions <= queue.tickets and queue.awaited_bytes >= 0)
    check((queue.tickets == 0) == (queue.oldest == NULL) == (queue.youngest == NULL))
    check(queue.tickets > 0 or queue.awaited_bytes == 0)
    if CHECKS:
        check(load_acquire(queue.waiting) >= queue.tickets)


@kernel
def _least_bytes(ticket: Ticket) -> int:
    """Return the free room without which a ticket cannot go on."""
    return int(ticket.first_bytes * (CROWDED_FACTOR if ticket.lacks_hole else 1))


@kernel
def _is_absent(ticket: Ticket, now: int) -> bool:
    return bool(now - client_at(ticket.client, 0).polled_at >= ABSENT_NS)


@kernel
def _patience_ns(ticket: Ticket) -> int:
    return int(ticket.patience_ns if 0 < ticket.patience_ns < PATIENCE_NS else PATIENCE_NS)


@kernel
def is_overdue(address: Address[Ticket], now: int) -> bool:
    """Return whether a ticket's turn is its last one, after which its blocks are NO_SPACE."""
    ticket = ticket_at(address, 0)
    return bool(now - ticket.since >= _patience_ns(ticket))


@kernel
def join(client_address: Address[RoomClient], address: Address[Ticket], now: int) -> None:
    """Queue a filled ticket behind all that have not arrived later."""
    client = client_at(client_address, 0)
    queue = queue_at(client.queue, 0)
    ticket = ticket_at(address, 0)
    check(ticket.client == NULL)  # no ticket is queued twice
    check(1 - ticket.is_promotion <= ticket.first_bytes <= ticket.all_bytes)
    ticket.client = client_address
    ticket.lacks_hole = 0
    client.polled_at = now
    client.poll_at = 0
    client.due_at = min(client.due_at, ticket.since + _patience_ns(ticket))
    enter(queue.gate)
    older = queue.youngest
    if older != NULL and ticket.since < ticket_at(queue.oldest, 0).since:
        older = NULL  # a STORE that comes back for more need not walk the list
    while older != NULL and ticket_at(older, 0).since > ticket.since:
        older = ticket_at(older, 0).older
    _link(queue, address, queue.oldest if older == NULL else ticket_at(older, 0).younger)
    _link(queue, older, address)
    _count(queue, ticket, 1)
    leave(queue.gate)
    if client.is_lane and not queue.will_wake:
        wake_tier_thread(queue)


@kernel
def _unlink(queue: RoomQueue, ticket: Ticket) -> None:
    # Both neighbours name this ticket.
    older, younger = ticket.older, ticket.younger
    check(
        (queue.oldest if older == NULL else ticket_at(older, 0).younger)
        == (queue.youngest if younger == NULL else ticket_at(younger, 0).older)
    )
    _link(queue, ticket.older, ticket.younger)
    _count(queue, ticket, -1)
    ticket.client = NULL


@kernel
def withdraw(address: Address[Ticket]) -> None:
    """Take a ticket out. A lane wakes the tier thread if its turn is next, as it polls seldom."""
    ticket = ticket_at(address, 0)
    check(ticket.client != NULL)  # no ticket leaves twice
    client = client_at(ticket.client, 0)
    queue = queue_at(client.queue, 0)
    enter(queue.gate)
    _unlink(queue, ticket)
    wakes = client.is_lane != 0 and ticket.older == NULL and ticket.younger != NULL
    wakes = wakes and client_at(ticket_at(ticket.younger, 0).client, 0).is_lane == 0
    leave(queue.gate)
    if wakes:
        wake_tier_thread(queue)


@kernel
def withdraw_all(client_address: Address[RoomClient], connection: int) -> None:
    """Take out a lane's tickets of one connection, or of ``ALL_CONNECTIONS``."""
    queue = queue_of(client_address)
    enter(queue.gate)
    address = queue.oldest
    while address != NULL:
        ticket = ticket_at(address, 0)
        address = ticket.younger
        if ticket.client == client_address and connection in (ALL_CONNECTIONS, ticket.connection):
            _unlink(queue, ticket)
    check(connection != ALL_CONNECTIONS or client_at(client_address, 0).tickets == 0)
    leave(queue.gate)


@kernel
def _has_turn(ticket: Ticket, book: Ledger, ahead_bytes: int, is_behind_store: bool) -> bool:
    """Return whether a ticket may reserve, while older ones wait for ``ahead_bytes``."""
    free_bytes = book.free_bytes if book.free > 0 else 0
    open_bytes = max(free_bytes - book.kept_bytes, 0)
    if ticket.is_promotion:  # it may evict blocks that have a copy, and take the kept room
        left_bytes = free_bytes - min(ahead_bytes, open_bytes)
        return bool(not is_behind_store or left_bytes >= ticket.first_bytes)
    if ahead_bytes == 0:
        return bool(open_bytes >= ticket.first_bytes)
    return bool(open_bytes - ahead_bytes >= ticket.all_bytes)


@kernel
def _overdue_turns(client_address: Address[RoomClient], now: int) -> Address[Ticket]:
    """Link a client's overdue tickets, return the first or NULL, and note when the next is due."""
    client = client_at(client_address, 0)
    queue = queue_at(client.queue, 0)
    client.due_at = now + PATIENCE_NS
    first = NULL
    enter(queue.gate)
    address = queue.youngest
    while address != NULL:
        ticket = ticket_at(address, 0)
        if ticket.client == client_address:
            client.due_at = min(client.due_at, ticket.since + _patience_ns(ticket))
            if is_overdue(address, now):
                ticket.next_turn = first
                first = address
        address = ticket.older
    leave(queue.gate)
    return Address(first)


@kernel
def poll(client_address: Address[RoomClient], now: int) -> Address[Ticket]:
    """Return the first of a client's tickets with a turn, or NULL; ``next_turn`` links them.

    The oldest ticket takes as much as is free. A younger one goes on only with room that no older
    one needs. A lane's overdue tickets come first, because older ones may have more patience.
    """
    client = client_at(client_address, 0)
    queue = queue_at(client.queue, 0)
    book = _ledger_at(queue.ledger, 0)
    client.polled_at = now
    if client.is_lane and now >= client.due_at:
        overdue = _overdue_turns(client_address, now)
        if overdue != NULL:
            return overdue
    first = last = NULL
    ahead_bytes = 0
    is_behind_store = False
    enter(queue.gate)
    following = queue.oldest
    while following != NULL:
        address = following
        ticket = ticket_at(address, 0)
        following = ticket.younger
        check(ticket.client != NULL)
        check(following == NULL or ticket_at(following, 0).older == address)
        check(following == NULL or ticket_at(following, 0).since >= ticket.since)
        if _is_absent(ticket, now):
            continue
        if ahead_bytes == 0:
            book.asked_bytes = max(book.asked_bytes, _least_bytes(ticket))
        has_turn = is_overdue(address, now) or _has_turn(ticket, book, ahead_bytes, is_behind_store)
        if has_turn and ticket.client == client_address:
            ticket.next_turn = NULL
            if last == NULL:
                first = address
            else:
                ticket_at(last, 0).next_turn = address
            last = address
        elif not has_turn and client.is_lane:
            break  # only promotions can have a turn behind it
        # New blocks would bring new pins, so a ticket without a hole claims all room.
        ahead_bytes += book.capacity_bytes if ticket.lacks_hole else ticket.all_bytes
        is_behind_store |= ticket.is_promotion == 0
    leave(queue.gate)
    return Address(first)


@kernel
def late_bytes(client_address: Address[RoomClient], now: int) -> int:
    """Return the room for which blocks are dropped, if the lower tier takes none."""
    queue = queue_of(client_address)
    client_at(client_address, 0).polled_at = now
    nbytes = 0
    enter(queue.gate)
    address = queue.oldest
    while address != NULL:
        ticket = ticket_at(address, 0)
        # An impatient STORE must be late before it leaves, or a failed tier would refuse them all.
        is_late = now - ticket.since >= min(LONGEST_WAIT_NS, _patience_ns(ticket) // 2)
        if is_late and not _is_absent(ticket, now):
            nbytes += max(ticket.all_bytes, _least_bytes(ticket))
        address = ticket.younger
    leave(queue.gate)
    return int(nbytes)


@kernel
def is_sound(client_address: Address[RoomClient]) -> bool:
    """Return whether the invariants hold."""
    queue = queue_of(client_address)
    older = NULL
    tickets = promotions = nbytes = 0
    holds = True
    enter(queue.gate)
    address = queue.oldest
    while address != NULL and holds:
        ticket = ticket_at(address, 0)
        holds &= ticket.client != NULL and ticket.older == older
        holds &= older == NULL or ticket_at(older, 0).since <= ticket.since
        holds &= 1 - ticket.is_promotion <= ticket.first_bytes <= ticket.all_bytes
        tickets += 1
        promotions += ticket.is_promotion if ticket.first_bytes > 0 else 0
        nbytes += ticket.all_bytes
        older = address
        address = ticket.younger
    holds &= queue.youngest == older and queue.awaited_bytes == nbytes
    holds &= queue.tickets == tickets and queue.promotions == promotions
    holds &= _ledger_at(queue.ledger, 0).waiting >= tickets
    leave(queue.gate)
    return bool(holds)
