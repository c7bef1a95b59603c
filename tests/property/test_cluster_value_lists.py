"""A List has each key that exists throughout, wherever Stores move its value meanwhile."""

import asyncio

import pytest

from dpu_agent.nvmeof.values.keys import KeyMap
from tests.support.cluster.operated_cluster import ADDRESSES, store_value
from tests.world.agents.nvme import NAMESPACE

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("first", "most", "expected"),
    [(b"", 9, [b"a", b"key", b"z"]), (b"key", 1, [b"key"]), (b"l", 9, [b"z"]), (b"", 1, [b"a"])],
)
def test_a_value_that_evades_every_question_is_listed(new_cluster, first, most, expected):
    cluster = new_cluster(ADDRESSES[:2], 1)
    lister, other = (each.agent for each in cluster.start(2))
    for key in b"a", b"key", b"z":
        store_value(cluster.machines[0], key=key)

    async def store_at(agent):
        storing = agent.loop.create_task(agent.nvme.store(b"key", b"moved", 0))
        while not storing.done():
            await asyncio.sleep(0.01)
        storing.result()

    def evading(page, agent):
        async def after_a_store(*arguments):
            await store_at(agent)
            return await page(*arguments)

        return after_a_store

    listing = lister.values.member._listing
    listing._own_page = evading(listing._own_page, other)
    listing._page_of = evading(listing._page_of, lister)
    page = lister.values.member.page(KeyMap(NAMESPACE), first, most, is_persistent=True)
    assert lister.loop.wait_for(page) == expected
