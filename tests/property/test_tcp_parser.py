"""The parser of TCP frames writes only where it may, however a stream is cut or damaged."""

from contextlib import closing

from kvlane.transport.verbs.backends import open_device
from tests.support.rdma.tcp_peer import fuzz_parser


def test_intact_streams_arrive_and_damaged_ones_stay_within_their_regions():
    with closing(open_device("tcp", {})) as device:
        outcomes = {fuzz_parser(device, seed) for seed in range(100)}
    assert outcomes == {("none", True), ("bit", False), ("field", True), ("field", False)}
