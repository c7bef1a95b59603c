"""Random transfers through mkeys equal those of a plain model, on the wire and in memory."""

from __future__ import annotations

from collections import Counter

import pytest

from kvlane.transport.verbs.enums import QpType
from tests.support.roce.mkey_workload import MTUS, SHAPES, MkeyWorkload

FEATURES = ("SEND", "RDMA_WRITE", "RDMA_READ", "GUARD", "APP_TAG", "REF_TAG", "repeated packets")


def test_transfers_with_a_cipher_and_two_signatures_equal_the_model() -> None:
    workload = MkeyWorkload(1, "E", 1024, QpType.RC, loss=0.05)
    workload.run(longest_bytes=6000)
    assert workload.tally["repeated packets"]


@pytest.mark.slow
@pytest.mark.checked
@pytest.mark.parametrize("kind", [QpType.RC, QpType.UC, QpType.UD], ids=lambda kind: kind.name)
@pytest.mark.parametrize("shape", SHAPES)
def test_transfers_equal_the_model_at_every_mtu(shape: str, kind: QpType) -> None:
    for mtu_bytes in MTUS:
        workload = MkeyWorkload(
            SHAPES.index(shape) * 10_000 + mtu_bytes + kind, shape, mtu_bytes, kind
        )
        workload.run(connections=1)
        assert workload.tally["right"]


@pytest.mark.slow
@pytest.mark.hard
def test_transfers_equal_the_model_under_loss_duplicates_and_reordering() -> None:
    tally = Counter[str]()
    for seed, shape in enumerate(SHAPES):
        for mtu_bytes in MTUS[seed % 2 :: 2]:
            workload = MkeyWorkload(
                seed * 10_000 + mtu_bytes, shape, mtu_bytes, QpType.RC, loss=0.1
            )
            workload.run()
            tally += workload.tally
    assert min(tally[feature] for feature in FEATURES) >= 5, tally


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["A", "E", "I", "J"])
def test_messages_longer_than_the_engines_buffers_equal_the_model(shape: str) -> None:
    workload = MkeyWorkload(SHAPES.index(shape), shape, 4096, QpType.RC, loss=0.02)
    workload.run(longest_bytes=200_000)
    assert workload.tally["repeated packets"]
