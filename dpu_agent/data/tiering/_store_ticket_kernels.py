"""A STORE's ticket in the room queue. It has one in the state AWAITING_SLOTS, and in no other.

So a STORE whose host is slow to send the blocks that have room holds up no other command.
"""

from __future__ import annotations

from dpu_agent.cache._shared_store_kernels import gather
from dpu_agent.cache._slot_kernels import room_for
from dpu_agent.data._capsule_kernels import patience_ns_of, results_of, stored_length
from dpu_agent.data.command_states import NOTHING, CommandInput, CommandState
from dpu_agent.data.state import Command, Connection, Server, Serving, server_at
from dpu_agent.data.tiering import _room_queue_kernels as room_queue
from dpu_agent.data.tiering._tier_kernels import AWAITS_SLOT
from dpu_agent.data.tiering.room_state import LOOK_AGAIN_NS, Ticket, client_at, ticket_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.records import NULL, Address


@kernel
def await_room(serving: Serving, connection: Connection, command: Command, now: int) -> None:
    """Queue a STORE. One that has got too little room returns to its former place."""
    ticket = ticket_at(command.ticket, 0)
    check(command.state == CommandState.AWAITING_SLOTS.value)
    check(ticket.client == NULL)  # the queue has counted the bytes of a queued ticket
    ticket.connection = connection.index
    ticket.row = command.row
    # A late STORE drops other tenants' blocks, so a wait for its own quota must not make it late.
    ticket.since = max(command.arrived_at, command.admitted_at)
    ticket.patience_ns = patience_ns_of(command)
    ticket.first_bytes = ticket.all_bytes = 0
    results = results_of(command)
    for i in range(len(results)):
        if results[i].status == AWAITS_SLOT:
            length = stored_length(connection, command, i, serving.store.block_bytes)
            ticket.all_bytes += room_for(serving.store.ledger[0], length)
            if ticket.first_bytes == 0:
                ticket.first_bytes = ticket.all_bytes
    room_queue.join(server_at(serving.server, 0).room_client, command.ticket, now)


@kernel
def has_tickets(server: Server) -> bool:
    """Return whether STOREs of this lane wait for room."""
    return bool(server.room_client != NULL and client_at(server.room_client, 0).tickets > 0)


@kernel
def input_at_turn(serving: Serving, address: Address[Ticket], now: int) -> int:
    """Return the input for a STORE that has its turn, or ``NOTHING`` if it finds no hole."""
    check(ticket_at(address, 0).client == server_at(serving.server, 0).room_client)
    if room_queue.is_overdue(address, now):
        return CommandInput.TIERS_FAILED.value
    ticket = ticket_at(address, 0)
    if gather(serving.store, ticket.first_bytes):
        return CommandInput.TIERS_DONE.value
    if serving.store.ledger[0].free_bytes >= ticket.first_bytes:
        ticket.lacks_hole = 1
        client_at(ticket.client, 0).poll_at = now + LOOK_AGAIN_NS  # a search in vain is slow
    return NOTHING
