"""The records of the lookup thread, and the words of its messages.

    kind and query | sender's boot | receiver's boot | number | remark | one word for each key

A question has fingerprints, and its answer the boot number of a holder for each, or 0. The remark
of a question is the asker's zone, and that of an answer is 1 if the home still lacks entries.
"""

from __future__ import annotations

from enum import IntEnum

from dpu_agent.cluster.limits import MAX_DATAGRAM_BYTES
from dpu_agent.cluster.membership.key_ring import SEAL_BYTES
from kvlane.kernels.native.rawmem import int_record, record_accessor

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


COUNTS = (
    *("searches_total", "remote_lookups_total", "hops_total", "hits_total", "misses_total"),
    *("sent_bytes_total", "refused_messages_total"),
)
SERVICE = int_record(
    "gate",  # address of the lock that the thread holds while it reads the view
    "view_address",
    "board",
    "me",  # this member's boot number
    "zone",
    "costs",  # address of a word for each holder's number; those beyond the view's are -1
    "questions",  # counts them
    "message_words",  # the length of the message that was written last
    "has_open",  # 1 = some query awaits an answer
    *COUNTS,
)
VIEW = int_record(
    *("directory", "directory_words", "directory_secret"),  # the rows of an EntryTable
    *("held", "held_words", "held_secret"),
    *("holder_boots", "holder_zones", "holder_count"),  # by a holder's number in the directory
    "lacks_entries",
    *("members", "addresses", "member_count"),  # sorted boot numbers of those that answer lookups
    *("doubtful", "doubtful_count"),  # boot numbers of those that are suspected or shunned
    *("home_boots", "seeds", "lightness", "home_count", "replicas"),  # the placement
    "patience_ns",
    *("keys", "key_count", "epoch", "keys_serial"),
)
service_at = record_accessor(SERVICE)
view_at = record_accessor(VIEW)
