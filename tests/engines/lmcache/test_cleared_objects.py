"""After a clear, the adapter stores only prompts that build on nothing from before it."""

from host_driver import AdminClient
from tests.engines.lmcache.adapters import object_keys
from tests.support.waiting import wait_until


def test_only_prompts_with_a_new_first_chunk_are_stored_after_a_clear(agent, new_adapter):
    adapter = new_adapter()
    old, running, new = object_keys(2), object_keys(2, 10), object_keys(2, 20)
    longer = old + object_keys(1, 30)

    def stores(server, keys):
        return server.store(keys, server.objects(len(keys))).is_successful()

    assert adapter.look_up(old) == adapter.look_up(running) == []
    assert stores(adapter, old)
    AdminClient(agent.control).clear()
    links = adapter.plugin._store._links
    wait_until(lambda: all(link.generation and link.is_up for link in links))
    assert adapter.look_up(longer) == adapter.look_up(new) == []
    assert not any(stores(adapter, keys) for keys in (old, running, longer[2:]))
    assert stores(adapter, new)
    restarted = new_adapter()
    assert restarted.look_up(longer + running + new) == [5, 6]
    assert stores(restarted, old)
    assert adapter.look_up(old) == [0, 1]
