"""LMCache's objects behind a real agent: what is stored is found, loaded, counted and deleted."""

from __future__ import annotations

from collections.abc import Callable

from tests.engines.lmcache.adapters import OBJECT_BYTES, Adapter, contents, fill, object_keys
from tests.support.waiting import wait_until


def test_the_descriptors_differ(adapter: Adapter) -> None:
    plugin = adapter.plugin
    descriptors = {
        plugin.get_store_event_fd(),
        plugin.get_lookup_and_lock_event_fd(),
        plugin.get_load_event_fd(),
    }
    assert len(descriptors) == 3


def test_objects_come_back_whole(adapter: Adapter) -> None:
    keys, stored, loaded = object_keys(8), adapter.objects(8), adapter.objects(8, first=8)
    fill(stored)
    result = adapter.store(keys, stored)
    assert result.is_successful()
    assert result.bytes_transferred() == 8 * OBJECT_BYTES
    assert adapter.look_up([*keys, *object_keys(2, first=100)]) == list(range(8))
    assert adapter.load(keys, loaded) == list(range(8))
    assert contents(loaded) == list(range(1, 9))


def test_another_server_finds_them(new_adapter: Callable[..., Adapter]) -> None:  # 1 and 2
    here, there = new_adapter(), new_adapter()
    fill(here.objects(4))
    here.store(object_keys(4), here.objects(4))
    assert there.load(object_keys(4), there.objects(4)) == [0, 1, 2, 3]
    assert contents(there.objects(4)) == [1, 2, 3, 4]


def test_the_first_of_two_writers_wins_and_both_succeed(adapter: Adapter) -> None:  # 9
    keys, first, second = object_keys(2), adapter.objects(2), adapter.objects(2, first=2)
    fill([*first, *second])
    assert adapter.store(keys, first).is_successful()
    again = adapter.store(keys, second)
    assert again.is_successful()
    assert again.bytes_transferred() == 0
    adapter.load(keys, second)
    assert contents(second) == [1, 2]


def test_tasks_that_wait_for_each_other_have_results_of_their_own(adapter: Adapter) -> None:
    """They are one exchange with the agent; two of them have objects in common."""
    plugin, objects = adapter.plugin, adapter.objects(64)
    fill(objects)
    firsts = [0, 4, 4, 12, 16, 20]
    tasks = [
        plugin.submit_store_task(object_keys(8, first=first), objects[8 * i : 8 * i + 8])
        for i, first in enumerate(firsts)
    ]
    ended = adapter.wait_for_stores(tasks)
    assert all(ended[task].is_successful() for task in tasks)
    assert sum(ended[task].bytes_transferred() for task in tasks) == 28 * OBJECT_BYTES
    asked = [object_keys(4, first=first) for first in (0, 26, 100, 8)]
    loads = [
        plugin.submit_load_task(keys, objects[4 * i : 4 * i + 4]) for i, keys in enumerate(asked)
    ]
    loaded = adapter.wait_for_loads(loads)
    assert [each.popcount() for each in loaded] == [4, 2, 0, 4]
    assert loaded[1].test(0)
    assert loaded[1].test(1)


def test_an_object_of_another_length_is_a_miss(adapter: Adapter) -> None:  # 3
    keys = object_keys(2)
    fill(adapter.objects(2))
    adapter.store(keys, adapter.objects(2, nbytes=OBJECT_BYTES // 2))
    assert adapter.load(keys, adapter.objects(2)) == []
    assert adapter.load(keys, adapter.objects(2, nbytes=OBJECT_BYTES // 4)) == []


def test_another_dtype_finds_nothing(new_adapter: Callable[..., Adapter]) -> None:  # 3 and 6
    half, eighth = new_adapter(kv_dtype="bfloat16"), new_adapter(kv_dtype="float8_e4m3")
    half.store(object_keys(2), half.objects(2))
    assert half.look_up(object_keys(2)) == [0, 1]
    assert eighth.look_up(object_keys(2)) == []


def test_an_object_that_fits_no_slot_is_refused(adapter: Adapter) -> None:  # 27
    arena_wide = adapter.objects(1, nbytes=2 * OBJECT_BYTES)
    assert not adapter.store(object_keys(1), arena_wide).is_successful()
    assert adapter.look_up(object_keys(1)) == []
    assert adapter.plugin.report_status()["not_stored"] == 1


def test_usage_is_counted_for_each_salt(adapter: Adapter) -> None:
    for salt, count in (("alice", 3), ("bob", 1)):
        keys = object_keys(count, cache_salt=salt)
        adapter.store(keys, adapter.objects(count))
        adapter.store(keys, adapter.objects(count))
    usage = adapter.plugin.get_usage()
    assert usage.total_bytes_used == 4 * OBJECT_BYTES
    assert usage.bytes_by_cache_salt == {"alice": 3 * OBJECT_BYTES, "bob": OBJECT_BYTES}
    adapter.plugin.delete(object_keys(2, cache_salt="alice"))
    assert adapter.plugin.get_usage().bytes_by_cache_salt["alice"] == OBJECT_BYTES


def test_usage_forgets_what_the_agent_has_evicted(adapter: Adapter) -> None:  # 11 and 27
    for first in range(0, 2048, 64):
        assert adapter.store(object_keys(64, first=first), adapter.objects(64)).is_successful()
    assert adapter.plugin.get_usage().total_bytes_used < 1100 * OBJECT_BYTES


def test_what_is_locked_is_not_deleted(adapter: Adapter) -> None:  # 12
    keys = object_keys(3)
    adapter.store(keys, adapter.objects(3))
    adapter.look_up(keys[:1])
    adapter.plugin.delete(keys)
    assert adapter.look_up(keys) == [0]
    for _ in range(3):
        adapter.plugin.submit_unlock(keys)
    adapter.plugin.delete(keys)
    assert adapter.look_up(keys) == []


def test_objects_beyond_the_pinned_memory_are_registered_and_come_back(
    new_adapter: Callable[..., Adapter],
) -> None:
    adapter = new_adapter(pinned_bytes=3 * OBJECT_BYTES // 2)  # the second object lies in two parts
    keys, stored, loaded = object_keys(4), adapter.objects(4), adapter.objects(4, first=4)
    fill(stored)
    assert adapter.store(keys, stored).is_successful()
    assert adapter.load(keys, loaded) == [0, 1, 2, 3]
    assert contents(loaded) == [1, 2, 3, 4]
    for link in adapter.plugin._store._transfers:
        assert sum(map(len, link._memories)) == adapter.arena.numel()


def test_a_touch_reaches_the_agent(adapter: Adapter) -> None:
    link = adapter.plugin._store._asking

    def commands() -> dict[str, int]:
        return link.call(lambda dpu: dict(dpu.stats().commands), {})

    before = commands()
    adapter.plugin.submit_touch(object_keys(3))
    wait_until(lambda: commands() != before)
