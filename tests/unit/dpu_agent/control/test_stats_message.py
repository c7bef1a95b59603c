"""Statistics fit a message of gRPC's default size, however much the agent knows."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dpu_agent.base.interface import AgentStats, NamespaceStats, NamespaceTraffic, StoreStats
from dpu_agent.control.stats_message import stats_message
from dpu_agent.core.sessions import MAX_NAMESPACES
from kvlane.base.system.release import installed_release
from kvlane.limits import MAX_NAMESPACE_FIELD_CHARS
from kvlane.namespace import Namespace

GRPC_DEFAULT_BYTES = 4 << 20
TRAFFIC = NamespaceTraffic(keys_looked_up=4, keys_found=3, stored_bytes=2, retrieved_bytes=1)


def stats_of(namespaces: list[NamespaceStats]) -> AgentStats:
    return AgentStats(
        uptime_ms=1, sessions=2, draining=False, store=StoreStats(), namespaces=namespaces
    )


def test_everything_is_listed_in_its_order_where_there_is_room() -> None:
    known = [NamespaceStats(Namespace(name=f"n{n}"), n % 2, None) for n in range(100)]
    message = stats_message(stats_of(known), b"boot", "nic")
    assert [entry.namespace.name for entry in message.namespaces] == [f"n{n}" for n in range(100)]
    assert message.namespaces_left_out == 0
    assert message.kvlane_version == installed_release()
    assert not message.HasField("traffic")


def test_traffic_of_all_is_told() -> None:
    message = stats_message(replace(stats_of([]), traffic=TRAFFIC), b"boot", "nic")
    assert (message.traffic.keys_looked_up, message.traffic.retrieved_bytes) == (4, 1)


@pytest.mark.slow
@pytest.mark.parametrize("letter", ["x", "模"])
def test_the_most_namespaces_with_the_longest_texts_fit(letter: str) -> None:
    longest = letter * MAX_NAMESPACE_FIELD_CHARS
    texts = ("model", "weights_version", "kv_dtype", "quantization", "layout", "group", "lora")
    known = [
        NamespaceStats(
            Namespace(name=f"n{n}", **dict.fromkeys(texts, longest)),  # type: ignore[arg-type]
            sessions=int(n == 7),
            traffic=TRAFFIC if n < 64 else None,
        )
        for n in range(MAX_NAMESPACES)
    ]
    message = stats_message(stats_of(known), b"boot", "nic")
    assert message.ByteSize() < GRPC_DEFAULT_BYTES
    names = [entry.namespace.name for entry in message.namespaces]
    assert names[:64] == [f"n{n}" for n in range(64)], "those with traffic or sessions stay"
    assert names[-1] == f"n{MAX_NAMESPACES - 1}", "and of the others those that were used last"
    assert message.namespaces_left_out == MAX_NAMESPACES - len(names) > 0
