"""The records of a tenant's quotas, and of the turns on a lane."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import Gate
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of


class Quota:
    """A tenant's limits and its use of them, which all lanes share.

    The oldest waiting command claims the next start, so that no session or lane starves. A claim
    lapses unless it is renewed, because its session may end.
    """

    gate: Address[Gate]
    max_wait_ns: int
    tally: Address[int]  # the stored bytes; NULL unless they have a limit
    most_stored: int
    claimed_bytes: int  # of STOREs that wait for room; under the gate of the Claims
    in_flight: int
    most_in_flight: int
    bytes_paid_at: int
    offload_paid_at: int
    offload_ns: int  # offload threads raise it
    cipher_ns: int  # lanes raise it
    billed_ns: int  # the part of their sum that is in offload_paid_at
    claim_arrival: int
    claim_ends_at: int
    waited: int
    refused: int
    ns_per_byte: float
    ns_per_offload_ns: float


class Claims:
    """The room that waiting STOREs will take under limits of stored bytes; one for all lanes."""

    gate: Address[Gate]
    sketch: Address[int]  # of the customers' claims; a tenant's are in its Quota
    refused: int  # the count of STOREs that a limit has refused


class Turn:
    """A node in the tree of a lane's turns. Node 0 is the lane."""

    first: int  # the children are consecutive from this node
    children: int
    parent: int
    cursor: int
    quantum: int
    deficit: int
    is_ready: int
    active_tenants: int  # of a class; of a tenant 0 or 1
    window_bytes: int  # the part of the window that a class's posted payload takes
    chunk_bytes: int  # a class's largest chunk
    posted_at: int  # the time of a class's last chunk
    session: int  # a leaf's index among the connections


QUOTA = dtype_of(Quota)
CLAIMS = dtype_of(Claims)
TURN = dtype_of(Turn)

quota_at = accessor(Quota)
claims_at = accessor(Claims)
turn_at = accessor(Turn)
