"""Every limit of the cluster's protocol."""

from __future__ import annotations

from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

MS = 1_000_000
SECOND = 1000 * MS
"""Times of the protocol are in nanoseconds."""
NEVER = 1 << 62

PROTOCOL_VERSION = 1
MAX_DATAGRAM_BYTES = 1232
"""With the headers of UDP and IPv6 these are 1,280 bytes, which every IPv6 path must carry."""
MAX_RECEIVED_BYTES = 1400
"""Release 0.4.0 sends datagrams of this size."""
MAX_ADDRESS_BYTES = 64
MAX_NAME_BYTES = 32
MAX_BODY_BYTES = 1024
"""Room for rumors or records, beside seal, addresses and numbers."""
MAX_MEMBER_BYTES = 512
MAX_MESSAGE_BYTES = 4 << 20
"""One message over TCP; the largest lists all members."""
CONVERSATION_PIECE_BYTES, MAX_CONVERSATION_CALL_BYTES = 1 << 20, 256 << 20

FINGERPRINT_BITS = 47
PARTITION_BITS = 16
"""A fingerprint's highest bits are its partition, whose keys all have the same homes."""
PARTITIONS, PARTITION_SHIFT = 1 << PARTITION_BITS, FINGERPRINT_BITS - PARTITION_BITS
BUCKETS, BUCKET_SHIFT = 256, FINGERPRINT_BITS - 8
"""Holders and homes compare digests of so many ranges of partitions."""
HOLDER_BITS = 16
RECORD_BYTES = 6
RECORDS_PER_BATCH = MAX_BODY_BYTES // RECORD_BYTES
KEYS_PER_QUESTION = 28
HOLDERS_PER_ANSWER = 4
"""A home names at most so many holders of one key, unless all are wanted."""

HOLDERS_PER_QUESTION = 128
"""If all are wanted, the keys of a question divide this number among them."""
MAX_ASKED_HOLDERS = 32
"""A home names at most so many holders whose entries it still lacks."""
BROAD_QUESTIONS_PER_S, BROAD_BURST_NS = 2048, 4 * SECOND
"""Beyond that, lookups ask all members. If each did so without a bound, none could keep up."""
FETCH_BYTES = 32 << 20
"""Larger fetches are cut, so that their progress is seen and their first blocks come in time."""
SEARCH_FETCHES = 8
"""Fetches of searches that are in flight in one peer session."""
WANTS = 8
"""Wants that are in flight in one peer session."""
WANT_KEYS = 512
STRIPE_BYTES = 2 << 20
"""A command's blocks pass the peer sessions with one holder in turn, so many bytes at a time."""
BUSY_BYTES, BUSY_LOOK_NS = 8 << 20, 100 * MS
"""A holder gets further peer sessions once wants have asked it for so much between two looks."""
SETTLING_NS = 30 * SECOND
"""For so long after members have changed, the directory does not prove that a key is absent."""

MAX_MIRRORED_BLOCKS = 4 << 20
"""A cluster with more slots than this never keeps the whole directory on every member."""

MAX_COPIES = 4
RESTART_GRACE_NS = 300 * SECOND
"""A member that has stopped in order has so long to return, before its copies are made again."""
MAX_DELETIONS, MAX_DELETED_KEYS = 1 << 16, 1 << 20
"""A journal forgets its oldest deletions beyond either."""
JOURNAL_PAGE_BYTES = 1 << 20
MAX_VALUE_MARKS = 1 << 16
"""The rows of marks that a member learns. Each NVMe namespace has 16."""
MAX_CLOCK_SKEW_S = 60
"""Members whose wall clocks differ by more refuse each other."""
LEASE_NS = 2 * SECOND
"""A member reads NVMe values for so long after half of the members have said that it may."""
CLAIM_NS = 30 * SECOND
"""A conditional NVMe Store has so long, before another may take its key over."""

assert FINGERPRINT_BITS + HOLDER_BITS < 64
assert FINGERPRINT_BITS < 8 * RECORD_BYTES
assert KEYS_PER_QUESTION * max(KEY_BYTES, 9 * HOLDERS_PER_ANSWER) <= MAX_BODY_BYTES
assert max(MAX_KEYS_PER_CAPSULE, 4 * BUCKETS) <= MAX_BODY_BYTES
