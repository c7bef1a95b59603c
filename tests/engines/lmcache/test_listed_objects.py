"""LMCache's listing shows the objects that a server has stored, and that still exist."""

from __future__ import annotations

import pytest

from tests.engines.lmcache.adapters import OBJECT_BYTES, object_keys


def listed(adapter, page_size, model_name=None):
    entries, cursor = [], None
    while True:
        page = adapter.plugin.list_l2_keys(model_name, page_size, cursor)
        assert len(page.entries) <= page_size
        entries += page.entries
        if (cursor := page.next_page_token) is None:
            assert {each.size_bytes for each in entries} <= {OBJECT_BYTES}
            return sorted((each.key for each in entries), key=str)


def encoded(keys):
    return sorted((key.to_encoded_object_key() for key in keys), key=str)


@pytest.mark.parametrize("page_size", [1, 3, 8, 1 << 40])
def test_pages_list_each_object_once(new_adapter, page_size):
    adapter, other = new_adapter(), new_adapter()
    assert listed(adapter, page_size) == []
    keys = object_keys(5) + object_keys(3, model_name="second")
    adapter.store(keys, adapter.objects(8))
    assert listed(adapter, page_size) == encoded(keys)
    assert listed(adapter, page_size, "second") == encoded(keys[5:])
    other.plugin.delete(keys[:2])
    assert listed(adapter, page_size) == encoded(keys[2:])


@pytest.mark.parametrize(("page_size", "cursor"), [(0, None), (1, ""), (1, "ab"), (1, "x" * 64)])
def test_a_bad_size_or_cursor_is_refused(adapter, page_size, cursor):
    with pytest.raises(ValueError, match="; pass "):
        adapter.plugin.list_l2_keys(None, page_size, cursor)
