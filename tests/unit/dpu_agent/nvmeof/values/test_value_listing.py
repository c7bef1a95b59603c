"""The pages of a List, against a sorted set."""

from random import Random

import pytest

from dpu_agent.cache._slot_kernels import RING_SLOTS
from dpu_agent.nvmeof.values import listing
from dpu_agent.nvmeof.values.keys import KeyMap, name_of
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.errors import CapacityError
from tests.support.blocks import random_keys
from tests.support.storage.plain_stores import make_store, put


@pytest.mark.slow
@pytest.mark.parametrize("window_keys", [4, 1000])
@pytest.mark.parametrize("seed", range(2))
def test_each_page_has_the_present_keys_in_order(monkeypatch, seed, window_keys):
    monkeypatch.setattr(listing, "LIST_WINDOW_KEYS", window_keys)
    rng, stores = Random(seed), [make_store(999), make_store(999)]
    maps = {KeyMap(name): set() for name in ("team", "team/a", "other")}
    listings = listing.Listings(stores)
    for _ in range(200):
        keys, model = rng.choice(list(maps.items()))
        key = bytes(rng.choices(b"\0\1\xff", k=rng.choice((1, 2, 3, 16))))
        if (step := rng.random()) < 0.6:
            for store in stores:
                store.delete(key_rows(keys.places_of(key)))
            model.discard(key)
        if step < 0.4:
            put(rng.choice(stores), key_rows([rng.choice(keys.places_of(key))]))
            model.add(key)
        first, most = rng.choice((b"", key)), rng.choice((0, 1, 5, 99))
        later = sorted((each for each in model if name_of(each) >= name_of(first)), key=name_of)
        assert listings.page(keys, first, most) == later[:most]


def test_later_pages_walk_the_tiers_only_after_very_many_changes(monkeypatch):
    store, keys, walks = make_store(RING_SLOTS + 99), KeyMap("nvme"), []
    walk = listing.pieces
    monkeypatch.setattr(listing, "pieces", lambda *a, **k: walks.append(1) or walk(*a, **k))
    listings, values = listing.Listings([store]), [b"%03d" % number for number in range(50)]
    for count, value in enumerate(values[:-1], 1):
        put(store, key_rows(keys.places_of(value)[:1]))
        assert listings.page(keys, b"", 99) == values[:count]
    assert len(walks) == 1
    put(store, key_rows(keys.places_of(values[-1])[:1]))
    put(store, random_keys(RING_SLOTS))
    assert (listings.page(keys, b"", 99), len(walks)) == (values, 2)


def test_a_value_that_moves_behind_the_walk_is_listed(monkeypatch):
    top, lower, keys = make_store(9), make_store(9), KeyMap("nvme")
    old, new = (key_rows([place]) for place in keys.places_of(b"k")[:2])
    put(lower, old)
    walk = listing.pieces

    def overwrite_after_the_top_tier(stores, **options):
        for piece in walk(stores, **options):
            yield piece
            if piece.tier == 0:
                put(top, new)
                lower.delete(old)

    monkeypatch.setattr(listing, "pieces", overwrite_after_the_top_tier)
    assert listing.Listings([top, lower]).page(keys, b"", 9) == [b"k"]


def test_a_walk_that_misses_changes_is_refused(monkeypatch):
    store, walk = make_store(RING_SLOTS + 99), listing.pieces

    def flood_first(stores, **options):
        put(store, random_keys(RING_SLOTS + 1))
        return walk(stores, **options)

    monkeypatch.setattr(listing, "pieces", flood_first)
    with pytest.raises(CapacityError, match="list again"):
        listing.Listings([store]).page(KeyMap("nvme"), b"", 9)
