"""The largest packet of each kind fits the smallest MTU of IPv6, also with the longest names."""

from __future__ import annotations

from random import Random

import pytest

from dpu_agent.cluster.protocol import limits
from dpu_agent.cluster.protocol.membership.key_ring import KeyRing
from dpu_agent.cluster.protocol.membership.mail import Mail
from kvlane.cluster.v1.gossip_pb2 import Changes, Holders, Load, Packet
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

ADDRESS = f"[{':'.join(['ffff'] * 8)}]:65535"
BODY, MOST, COUNT = bytes(limits.MAX_BODY_BYTES), (1 << 64) - 1, 1 << 40
HINTS = limits.MAX_BODY_BYTES // 9
LOAD = Load(sessions=4096, lanes=64, busy=1, evicted_age_s=1, turnover_s=1, kept=1)
BODIES = {
    "changes": {"changes": Changes(run=MOST, sequence=COUNT, records=BODY, is_partial=True)},
    "digests": {"changes": Changes(run=MOST, sequence=COUNT, digests=bytes(4 * limits.BUCKETS))},
    "holders": {"holders": Holders(positions=bytes(HINTS), boots=[MOST] * HINTS, lacks_many=True)},
    "holds": {
        "holds": bytes(limits.KEYS_PER_QUESTION * KEY_BYTES),
        "asked_members": MOST,
        "noted_members": MOST,
        "asks_kept": True,
        "asks_versions": True,
    },
    "found": {"found": bytes(MAX_KEYS_PER_CAPSULE)},
    "ping": {"ping": True, "load": LOAD, "rumors": [BODY]},
    "ping request": {"ping_request": ADDRESS, "rumors": [BODY]},
}


@pytest.fixture
def mail():
    return Mail(ADDRESS, MOST, KeyRing({1: bytes(32)}, Random(1)), "n" * limits.MAX_NAME_BYTES)


@pytest.mark.parametrize("kind", BODIES)
def test_the_largest_packet_fits_an_mtu_of_1280(mail, kind):
    assert len(mail.seal(Packet(receiver=MOST, number=COUNT, **BODIES[kind]))) <= 1280 - 40 - 8


def test_a_filled_packet_is_as_large_as_any(mail):
    assert len(mail.seal(mail.filled(Packet(holds=b"", number=1)))) == limits.MAX_DATAGRAM_BYTES
