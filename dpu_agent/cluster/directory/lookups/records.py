"""The records of the lookup thread, and the words of its messages.

    kind and query | sender's boot | receiver's boot | number | remark | one word for each key

A question has fingerprints, and its answer the boot number of a holder for each, or 0. The remark
of a question is the asker's zone, and that of an answer is 1 if the home still lacks entries.
"""

from __future__ import annotations

from enum import IntEnum

from dpu_agent.base._ticket_kernels import Gate
from dpu_agent.cluster.protocol.limits import MAX_DATAGRAM_BYTES
from dpu_agent.cluster.protocol.membership.key_ring import SEAL_BYTES
from dpu_agent.data.remote.wants import Board
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of

KIND, SENDER, RECEIVER, NUMBER, REMARK, HEAD_WORDS = range(6)
KIND_BITS = 8
"""The query's row lies above them."""
MESSAGE_WORDS = (MAX_DATAGRAM_BYTES - SEAL_BYTES) // 8
LOOKUP_MARK = 0x81
"""The first byte of a sealed lookup: version 1, and a bit that no version of gossip has."""
ADDRESS_WORDS = 4
"""Room for a ``struct sockaddr_in6``."""
KEY_WORDS = 5
"""An epoch and its secret."""


class Kind(IntEnum):
    """The kinds of messages."""

    WHERE = 1  # to a home: who has these?
    LISTS = 2  # to a holder: which of these have you announced?
    ANSWER = 3


class Service:
    """The state of the lookups of one member."""

    gate: Address[Gate]  # the thread holds it while it reads the view
    view_address: Address[View]
    board: Address[Board]
    me: int  # this member's boot number
    zone: int
    costs: Address[int]  # a word for each holder's number; those beyond the view's are -1
    questions: int  # counts them
    message_words: int  # the length of the message that was written last
    has_open: int  # 1 = some query awaits an answer
    searches_total: int
    remote_lookups_total: int
    hops_total: int
    hits_total: int
    misses_total: int
    sent_bytes_total: int
    refused_messages_total: int


class View:
    """The directory, the members and the keys, as lookups see them."""

    directory: Address[int]  # the rows of an EntryTable
    directory_words: int
    directory_secret: int
    held: Address[int]
    held_words: int
    held_secret: int
    holder_boots: Address[int]  # by a holder's number in the directory
    holder_zones: Address[int]
    holder_count: int
    lacks_entries: int
    members: Address[int]  # sorted boot numbers of those that answer lookups
    addresses: Address[bytes]  # ADDRESS_WORDS for each of them
    member_count: int
    doubtful: Address[int]  # boot numbers of those that are suspected or shunned
    doubtful_count: int
    home_boots: Address[int]  # the placement
    seeds: Address[int]
    lightness: Address[float]
    home_count: int
    replicas: int
    patience_ns: int
    keys: Address[int]
    key_count: int
    epoch: int
    keys_serial: int


SERVICE = dtype_of(Service)
VIEW = dtype_of(View)
COUNTS = tuple(name for name in SERVICE.names or () if name.endswith("_total"))
service_at = accessor(Service)
view_at = accessor(View)
