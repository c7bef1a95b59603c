"""The agent's batches of KV events, as a subscriber reads them."""

from __future__ import annotations

from dpu_agent.cache.presence import PresentBlocks
from dpu_agent.telemetry.events.teller import EventTeller
from dpu_agent.tenants.sources import Sources
from kvlane.events.directory import BlockDirectory
from kvlane.events.hashes import number_of
from kvlane.events.wire import AllCleared, BlocksRemoved, BlocksStored, decode_batch
from kvlane.namespace import Namespace
from tests.support.agent.event_rig import KEYS, LLAMA, NAMES, Rig


def test_the_first_batch_voids_what_was_told_before() -> None:
    ((_, batch),) = Rig().teller.news()
    assert decode_batch(batch).events == [AllCleared()]


def test_blocks_are_told_by_namespace_and_where_they_are() -> None:
    rig = Rig()
    list(rig.teller.news())
    rig.put(0, 2)
    rig.put(2, 3, Namespace(name="qwen", block_tokens=32))
    ((_, batch),) = rig.teller.news()
    llama, qwen = decode_batch(batch).events
    assert isinstance(llama, BlocksStored)
    assert isinstance(qwen, BlocksStored)
    assert (llama.namespace, llama.block_tokens, llama.medium) == ("llama", 16, "KVLANE")
    assert set(llama.hashes) == set(NAMES[:2])
    assert (qwen.namespace, qwen.block_tokens, qwen.hashes) == ("qwen", 32, NAMES[2:3])


def test_what_leaves_is_removed_and_nothing_new_is_no_batch() -> None:
    rig = Rig()
    rig.put(0, 2)
    list(rig.teller.news())
    assert list(rig.teller.news()) == []
    rig.store.delete(KEYS[:1])
    ((_, batch),) = rig.teller.news()
    assert decode_batch(batch).events == [BlocksRemoved(NAMES[:1], "KVLANE")]


def test_blocks_have_numbers_where_routers_take_no_bytes() -> None:
    rig, directory = Rig(hashes="integers"), BlockDirectory()
    rig.put(0, 2)
    for number, batch in rig.teller.news():
        directory.take(number, decode_batch(batch))
    assert directory.match([number_of(name) for name in NAMES]) == 2
    rig.store.delete(KEYS[:1])
    ((number, batch),) = rig.teller.news()
    directory.take(number, decode_batch(batch))
    assert [name in directory for name in NAMES[:2]] == [False, True]
    ((_, batch),) = rig.teller.since(0)
    _, stored = decode_batch(batch).events
    assert isinstance(stored, BlocksStored)
    assert stored.hashes == [number_of(NAMES[1])]


def test_who_comes_late_and_who_misses_batches_know_what_is_there() -> None:
    rig, late, early = Rig(most_batches=3), BlockDirectory(), BlockDirectory()
    for number, batch in rig.teller.news():
        assert early.take(number, decode_batch(batch))
    for first in range(0, 12, 2):  # the store holds 8
        rig.put(first, first + 2)
        news = list(rig.teller.news())
    ((number, batch),) = news
    assert not early.take(number, decode_batch(batch))
    for directory in (early, late):
        for number, batch in rig.teller.since(directory.wanted):
            directory.take_replayed(number, decode_batch(batch))
        assert len(directory) == 8
        assert directory.match(NAMES[4:]) == 8
        assert directory.match(NAMES) == 0


def test_a_sign_of_life_shows_who_has_missed_the_last_batch() -> None:
    rig, directory = Rig(), BlockDirectory()
    for number, batch in rig.teller.news():
        directory.take(number, decode_batch(batch))
    rig.put(0, 2)
    list(rig.teller.news())
    number, batch = rig.teller.sign_of_life()
    assert not directory.take(number, decode_batch(batch))


def test_who_stops_has_nothing() -> None:
    assert decode_batch(Rig().teller.farewell()[1]).events == [AllCleared()]


def test_an_agent_that_starts_again_is_not_taken_for_the_one_before() -> None:
    before, after, directory = Rig(), Rig(), BlockDirectory()
    after.now_s = before.now_s + 60
    after.teller = EventTeller(
        PresentBlocks([after.store], 1),
        after.sources,
        medium="KVLANE",
        most_batches=100,
        wall_clock=after.clock,
    )
    before.put(0, 4)
    for number, batch in before.teller.news():
        directory.take(number, decode_batch(batch))
    list(after.teller.news())  # missed
    after.put(4, 5)
    ((number, batch),) = after.teller.news()
    assert not directory.take(number, decode_batch(batch))
    for number, batch in after.teller.since(directory.wanted):
        directory.take_replayed(number, decode_batch(batch))
    assert (len(directory), NAMES[4] in directory) == (1, True)


def test_namespaces_have_numbers_of_their_own() -> None:
    sources = Sources(["a", "b", "llama"])
    owner = sources.owner_of(LLAMA)
    other = sources.owner_of(Namespace(name="llama", block_tokens=32))
    assert owner != other
    assert owner == sources.owner_of(LLAMA)
    assert owner & 0xFF == other & 0xFF == 3
    assert sources.namespace_of(owner >> 8) == LLAMA
    assert sources.namespace_of(0) is None
