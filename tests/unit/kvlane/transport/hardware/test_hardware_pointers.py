"""A pointer from another library's object is used only if exactly one fits."""

from __future__ import annotations

import ctypes
import mmap
from types import SimpleNamespace

import pytest

from kvlane.errors import VerbsError
from kvlane.transport.hardware import pointers
from kvlane.transport.verbs.structs import IbvContext, IbvCq, IbvDevice, IbvQp

CONTEXT, CHANNEL, CQ = 0x1000, 0x2000, 0x3000


def holding(*words):
    """An object with these words in its C struct, as one of pyverbs has its pointers."""
    made = complex(0, 0)
    fields = (ctypes.c_int64 * 2).from_address(id(made) + object.__basicsize__)
    fields[: len(words)] = words
    return pointers.cq_of(made, CONTEXT, CHANNEL)


def test_the_fitting_word_is_found_among_bad_addresses():
    queue = IbvCq(CONTEXT, CHANNEL)
    for bad in (0, 8, -8, 3, 1 << 62):
        assert holding(bad, ctypes.addressof(queue)) == ctypes.addressof(queue)


@pytest.mark.parametrize("count", [0, 2])
def test_an_object_without_exactly_one_fitting_word_is_refused(count):
    queues = [IbvCq(CONTEXT, CHANNEL) for _ in range(count)] or [IbvCq(CONTEXT, CHANNEL + 8)]
    with pytest.raises(VerbsError, match=f"has {count} fitting pointers.*verbs: ibverbs"):
        holding(*map(ctypes.addressof, queues))


def test_a_struct_that_ends_in_unreadable_memory_is_refused():
    pages = mmap.mmap(-1, 2 * mmap.PAGESIZE)
    second = ctypes.addressof(ctypes.c_char.from_buffer(pages)) + mmap.PAGESIZE
    ctypes.c_int64.from_address(second - 8).value = CONTEXT
    assert ctypes.CDLL(None).mprotect(ctypes.c_void_p(second), mmap.PAGESIZE, 0) == 0
    with pytest.raises(VerbsError, match="has 0 fitting"):
        holding(second - 8, second)


@pytest.mark.parametrize("change", [{"qp_num": 8}, {"send_cq": CQ + 8}, {"recv_cq": 0}])
def test_another_queue_pair_is_refused(change):
    fields = {"send_cq": CQ, "recv_cq": CQ, "qp_num": 7}
    right, wrong = IbvQp(**fields), IbvQp(**fields | change)
    assert pointers.qp_of(SimpleNamespace(c_address=ctypes.addressof(right), qp_num=7), CQ)
    with pytest.raises(VerbsError, match="has 0 fitting"):
        pointers.qp_of(SimpleNamespace(c_address=ctypes.addressof(wrong), qp_num=7), CQ)


@pytest.mark.parametrize(("name", "post_send"), [("mlx5_1", 1), ("mlx5_0", 0)])
def test_a_context_of_another_device_or_without_a_verb_is_refused(name, post_send):
    device = IbvDevice(name=b"mlx5_0")
    verbs = {"poll_cq": 1, "req_notify_cq": 1, "post_recv": 1, "post_send": post_send}
    context = IbvContext(device=ctypes.addressof(device), **verbs)
    with pytest.raises(VerbsError, match="has 0 fitting"):
        pointers.context_of(SimpleNamespace(c_address=ctypes.addressof(context), name=name))
