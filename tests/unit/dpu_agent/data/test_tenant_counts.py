"""Hits and misses by tier, and bytes, of each tenant: what its sessions looked up and moved."""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.data.counting import (
    FOUND_WORDS,
    LATENCY_CLASSES,
    MAX_TENANTS,
    OTHER_TENANTS,
    TENANT_ROWS,
    TENANT_WORDS,
    Depth,
    TenantWord,
    latency_row,
)
from dpu_agent.data.tiering._tier_kernels import GIVEN_UP
from dpu_agent.tenants.traffic import OTHER, TenantRows, traffic_of
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.namespace import Namespace
from tests.support.agent.capsule_host import BLOCK_BYTES, ServerRig, key_array
from tests.support.storage.cold_blocks import cold_rig, promote, refuse

FOUND = {
    Opcode.RETRIEVE: TenantWord.RETRIEVE_KEYS,
    Opcode.EXIST: TenantWord.EXIST_KEYS,
    Opcode.MATCH: TenantWord.MATCH_KEYS,
}


def found(rig: ServerRig, operation: Opcode, tenant: int = OTHER_TENANTS) -> list[int]:
    """Keys found in the memory that hosts reach, in files, nowhere."""
    first = FOUND[operation]
    counts = rig.server.counts.tenants[tenant, first : first + FOUND_WORDS].tolist()
    hot, warm, cold, nowhere = counts
    assert warm == 0
    return [hot, cold, nowhere]


def moved(rig: ServerRig, tenant: int = OTHER_TENANTS) -> list[int]:
    """Bytes stored and retrieved."""
    row = rig.server.counts.tenants[tenant]
    return [int(row[TenantWord.STORED_BYTES]), int(row[TenantWord.RETRIEVED_BYTES])]


def test_words_do_not_overlap() -> None:
    assert max(TenantWord) < TENANT_WORDS
    words = [first + offset for first in FOUND.values() for offset in range(FOUND_WORDS)]
    assert len({*words, TenantWord.STORED_BYTES, TenantWord.RETRIEVED_BYTES}) == len(words) + 2


def test_memory_alone() -> None:
    rig = ServerRig()
    (host,) = rig.hosts
    rig.ask(host, Opcode.STORE, key_array(1, 2), host.descriptors(0, 1))
    rig.ask(host, Opcode.STORE, key_array(2, 3), host.descriptors(1, 2))
    rig.ask(host, Opcode.RETRIEVE, key_array(1, 9, 2), host.descriptors(5, 6, 7))
    rig.ask(host, Opcode.EXIST, key_array(9, 8, 1))
    rig.ask(host, Opcode.MATCH, key_array(1, 2, 9, 3))
    assert found(rig, Opcode.RETRIEVE) == [2, 0, 1]
    assert found(rig, Opcode.EXIST) == [1, 0, 2]
    assert found(rig, Opcode.MATCH) == [2, 0, 2]
    assert moved(rig) == [3 * BLOCK_BYTES, 2 * BLOCK_BYTES]


def test_lookups_tell_the_tiers_apart() -> None:
    rig, host = cold_rig(1, 2, 3, hot_keys=(1, 4))
    rig.ask(host, Opcode.EXIST, key_array(1, 2, 9, 3))
    rig.ask(host, Opcode.MATCH, key_array(1, 2, 4, 3, 9, 1))
    assert found(rig, Opcode.EXIST) == [1, 2, 1]
    assert found(rig, Opcode.MATCH) == [2, 2, 2]


def test_a_retrieve_counts_cold_keys_when_they_have_come_or_have_not() -> None:
    rig, host = cold_rig(2, 3, hot_keys=(1,))
    host.send(Opcode.RETRIEVE, key_array(1, 2, 3, 9), host.descriptors(1, 2, 3, 4))
    rig.run()
    assert found(rig, Opcode.RETRIEVE) == [1, 0, 1]
    promote(rig, 2)
    refuse(rig, rig.colder.awaited[0], KeyStatus.OK, KeyStatus.NOT_FOUND)
    assert found(rig, Opcode.RETRIEVE) == [1, 1, 2]
    assert moved(rig)[1] == 2 * BLOCK_BYTES
    (response,) = host.responses()
    assert response.results["status"].tolist() == [0, 0, *[KeyStatus.NOT_FOUND] * 2]
    latencies = rig.server.counts.latencies
    waited = latencies[latency_row(Opcode.RETRIEVE, Depth.COLD)]
    assert waited[:LATENCY_CLASSES].sum() == 1
    assert not latencies[latency_row(Opcode.RETRIEVE, Depth.HOT)].any()


def test_a_key_that_a_search_has_given_up_stays_a_miss() -> None:
    (rig, host), deferred = cold_rig(2), []
    rig.server.defer_to(deferred.append)
    host.send(Opcode.RETRIEVE, key_array(2, 9), host.descriptors(1, 2))
    rig.run()
    rig.server.execute(deferred.pop(), np.array([GIVEN_UP, KeyStatus.NOT_FOUND], np.uint8), 0)
    rig.run()
    assert found(rig, Opcode.RETRIEVE) == [0, 0, 2]
    (response,) = host.responses()
    assert response.results["status"].tolist() == [KeyStatus.NOT_FOUND] * 2


def where(rig: ServerRig, operation: Opcode) -> list[int]:
    """Keys found in each tier, from the top, and nowhere."""
    first = FOUND[operation]
    row: list[int] = rig.server.counts.tenants[OTHER_TENANTS, first : first + FOUND_WORDS].tolist()
    return row


def test_three_tiers_are_told_apart_and_the_upper_one_counts() -> None:
    rig, host = cold_rig(3, 4, hot_keys=(1, 2), warm_keys=(2, 3, 5))
    rig.ask(host, Opcode.EXIST, key_array(1, 2, 3, 4, 5, 9))
    assert where(rig, Opcode.EXIST) == [2, 2, 1, 1]
    assert rig.ask(host, Opcode.MATCH, key_array(1, 5, 4, 2, 9, 3)).result == 4
    assert where(rig, Opcode.MATCH) == [2, 1, 1, 2]
    host.send(Opcode.RETRIEVE, key_array(1, 3, 4, 9, 5), host.descriptors(4, 5, 6, 7, 8))
    rig.run()
    promote(rig, 3, 4)
    refuse(rig, rig.colder.awaited[0], KeyStatus.OK, KeyStatus.OK, KeyStatus.NOT_FOUND)
    assert where(rig, Opcode.RETRIEVE) == [1, 1, 1, 2]


@pytest.mark.parametrize(("key", "depth"), [(3, Depth.WARM), (4, Depth.COLD)])
def test_a_command_has_waited_for_the_lowest_tier_that_it_needs(key: int, depth: Depth) -> None:
    rig, host = cold_rig(4, hot_keys=(1,), warm_keys=(3,))
    host.send(Opcode.RETRIEVE, key_array(1, key), host.descriptors(4, 5))
    rig.run()
    promote(rig, key)
    rig.resume(rig.colder.awaited[0])
    for each in Depth:
        row = rig.server.counts.latencies[latency_row(Opcode.RETRIEVE, each)]
        assert row[:LATENCY_CLASSES].sum() == (each is depth)


def test_what_is_in_no_region_is_not_looked_for() -> None:
    rig = ServerRig()
    (host,) = rig.hosts
    descriptors = host.descriptors(0, 1)
    descriptors["rkey"][0] += 1
    rig.ask(host, Opcode.RETRIEVE, key_array(1, 2), descriptors)
    assert found(rig, Opcode.RETRIEVE) == [0, 0, 1]


def test_a_block_that_was_not_as_its_checksum_says_is_not_stored() -> None:
    rig = ServerRig()
    (host,) = rig.hosts
    descriptors = host.descriptors(0)
    response = rig.ask(host, Opcode.STORE, key_array(1), descriptors, CommandFlags.CHECKSUM)
    assert response.results["status"].tolist() == [KeyStatus.CHECKSUM_MISMATCH]
    assert moved(rig) == [0, 0]


def test_sessions_of_a_tenant_are_counted_together_and_outlived() -> None:
    rig = ServerRig()
    for session, tenant in ((10, 4), (11, 4), (12, 5)):
        rig.ask(rig.attach(session, tenant=tenant), Opcode.EXIST, key_array(1))
    assert (found(rig, Opcode.EXIST, 4), found(rig, Opcode.EXIST, 5)) == ([0, 0, 2], [0, 0, 1])
    rig.server.close(10)
    rig.server.close(11)
    assert found(rig, Opcode.EXIST, 4) == [0, 0, 2]
    assert not rig.server.counts.tenants[OTHER_TENANTS].any()


def test_names_keep_their_rows() -> None:
    rows = TenantRows()
    first = [rows.row_of(name) for name in ("a", "b", "a", "b")]
    assert first == [0, 1, 0, 1]
    assert rows.names() == {0: "a", 1: "b"}


def test_names_without_end_share_a_row() -> None:
    rows = TenantRows()
    own = [rows.row_of(f"tenant {number}") for number in range(MAX_TENANTS)]
    assert own == list(range(MAX_TENANTS))
    assert OTHER not in rows.names().values()
    late = {rows.row_of(f"late {number}") for number in range(1000)}
    assert late == {OTHER_TENANTS}
    assert len(rows.names()) == MAX_TENANTS + 1
    assert rows.names()[OTHER_TENANTS] == OTHER
    assert rows.row_of("tenant 3") == 3
    counted = rows.traffic(np.zeros((TENANT_ROWS, TENANT_WORDS), np.int64))
    assert list(counted) == [f"tenant {number}" for number in own]
    assert [rows.label_of(name) for name in ("late 3", OTHER, "nobody")] == [OTHER] * 3


def test_the_tokens_of_hundreds_of_namespaces_are_counted() -> None:
    rows, words = TenantRows(), np.zeros((TENANT_ROWS, TENANT_WORDS), np.int64)
    sizes = [16 << number % 5 for number in range(900)]
    for number, size in enumerate(sizes):
        row = rows.row_for(Namespace(name=str(number), block_tokens=size))
        words[row, TenantWord.RETRIEVE_HITS] += 1
    saved = rows.saved_tokens(words)
    assert (len(saved), sum(saved.values())) == (MAX_TENANTS + 1, sum(sizes))


def test_sizes_of_blocks_without_end_share_a_row() -> None:
    rows = TenantRows()
    given = [rows.row_for(Namespace(name=str(size), block_tokens=size)) for size in range(1, 900)]
    assert (max(given), given[-1]) == (TENANT_ROWS - 1, OTHER_TENANTS)


def test_saved_tokens_do_not_fall_before_short_blocks_are_retrieved() -> None:
    rows, words = TenantRows(), np.zeros((TENANT_ROWS, TENANT_WORDS), np.int64)
    row = rows.row_for(namespace := Namespace(name="chat", block_tokens=16))
    words[row, TenantWord.RETRIEVE_HITS] = 1
    assert rows.saved_tokens(words) == {"chat": 16}
    rows.expect_blocks(namespace, [16, 3])
    assert rows.saved_tokens(words) == {"chat": 16}
    words[row, TenantWord.RETRIEVE_HITS] += 2
    assert rows.saved_tokens(words) == {"chat": 35}


def test_the_traffic_of_a_namespace_is_that_of_all_tiers() -> None:
    rig, host = cold_rig(1, 2, 3, hot_keys=(1, 4))
    row = rig.server.counts.tenants[OTHER_TENANTS]
    before = traffic_of(row)
    rig.ask(host, Opcode.EXIST, key_array(1, 2, 9, 3))
    rig.ask(host, Opcode.MATCH, key_array(1, 2, 4, 3, 9, 1))
    rig.ask(host, Opcode.STORE, key_array(7), host.descriptors(0))
    rig.ask(host, Opcode.RETRIEVE, key_array(1, 4), host.descriptors(1, 2))
    traffic = traffic_of(row)
    assert (traffic.keys_looked_up, traffic.keys_found) == (10, 7)
    assert traffic.stored_bytes - before.stored_bytes == BLOCK_BYTES
    assert (traffic.keys_retrieved, traffic.retrieved_bytes) == (2, 2 * BLOCK_BYTES)


def test_a_tenant_that_is_called_other_is_counted_among_them() -> None:
    rows = TenantRows()
    assert rows.row_of(OTHER) == OTHER_TENANTS
    assert rows.row_of("a") == 0
    assert rows.names() == {OTHER_TENANTS: OTHER, 0: "a"}


def test_rows_are_there_for_all() -> None:
    tenants = ServerRig().server.counts.tenants
    assert tenants.shape == (TENANT_ROWS, TENANT_WORDS)
    assert tenants.dtype == np.int64
