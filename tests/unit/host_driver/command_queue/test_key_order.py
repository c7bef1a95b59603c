"""A DELETE waits for the earlier STOREs of its keys, and later calls on them wait for it."""

from __future__ import annotations

import numpy as np
import pytest

from host_driver.operations.base import DeleteOperation, ExistOperation, TimedKeys
from host_driver.operations.buffers import block_list
from host_driver.operations.transfer import BlockAccess, StoreOperation
from kvlane.capsule import Opcode
from kvlane.errors import DeadlineError, TransferError
from tests.support.agent.capsule_host import key_array
from tests.support.driver.scripted_agent import Rig

MS = 1_000_000


def new_store(rig: Rig, *numbers: int, nbytes: int = 64) -> StoreOperation:
    blocks = block_list([bytes(nbytes)] * len(numbers), name="blocks", writable=False)
    access = BlockAccess(blocks, np.full(len(numbers), -1), rig.staging)
    return StoreOperation(TimedKeys(key_array(*numbers), 1000 * MS), access, checksums=False)


def store(rig: Rig, *numbers: int, nbytes: int = 64) -> StoreOperation:
    rig.queue.submit(operation := new_store(rig, *numbers, nbytes=nbytes))
    return operation


def ask(rig: Rig, kind, *numbers: int, timeout_ms: int = 2000):
    rig.queue.submit(operation := kind(TimedKeys(key_array(*numbers), timeout_ms * MS)))
    return operation


def sent(rig: Rig) -> list:
    rig.pump(later_ms=5)
    rig.pump()  # sends what the first one has released
    return rig.agent.commands()


def rounds(rig: Rig) -> list[list[Opcode]]:
    """Answer all commands, and return the opcodes of those that were in flight together."""
    opcodes = []
    while received := sent(rig):
        opcodes.append([each.command.opcode for each in received])
        for each in received:
            rig.agent.answer(each)
    return opcodes


def joined_rigs(*scopes: bytes) -> list[Rig]:
    rigs = [Rig() for _ in scopes]
    for rig, scope in zip(rigs, scopes, strict=True):
        rig.queue.order.join(scope)
    return rigs


def test_overlapping_calls_on_one_key_keep_their_order_around_a_delete():
    store(rig := Rig(), 1, 2)
    ask(rig, DeleteOperation, 2, 3)
    ask(rig, ExistOperation, 3)
    store(rig, 2)
    ask(rig, DeleteOperation, 2)
    assert rounds(rig) == [
        [Opcode.STORE],
        [Opcode.DELETE],
        [Opcode.EXIST, Opcode.STORE],
        [Opcode.DELETE],
    ]
    assert (rig.queue.idle, rig.queue.order.deletes, rig.queue.order._stores) == (True, {}, {})


def test_calls_on_other_keys_wait_for_nothing():
    store(rig := Rig(), 1)
    ask(rig, DeleteOperation, 2)
    store(rig, 3)
    assert rounds(rig) == [[Opcode.STORE, Opcode.DELETE, Opcode.STORE]]


def test_a_delete_waits_for_the_pieces_that_wait_for_staging():
    store(rig := Rig(), *range(8), nbytes=1024)
    ask(rig, DeleteOperation, 7)
    assert rounds(rig) == [[Opcode.STORE] * 4, [Opcode.STORE] * 4, [Opcode.DELETE]]


def test_a_delete_waits_for_a_cancelled_store_whose_caller_has_reused_the_keys():
    keys = (operation := store(rig := Rig(), 1)).keys
    (received,) = sent(rig)
    rig.queue.cancel(operation.cancel())
    keys[:] = 0xEE
    ask(rig, DeleteOperation, 1)
    assert not sent(rig)
    rig.agent.answer(received)
    assert rounds(rig) == [[Opcode.DELETE]]


def test_a_waiting_delete_ends_at_its_deadline_and_is_never_sent():
    store(rig := Rig(), 1)
    (received,) = sent(rig)
    delete = ask(rig, DeleteOperation, 1, timeout_ms=100)
    rig.pump(later_ms=100)
    with pytest.raises(DeadlineError, match="waited too long for an earlier call on its keys"):
        delete.outcome()
    rig.agent.answer(received)
    assert (rounds(rig), rig.queue.failure, rig.queue.idle) == ([], None, True)


def test_a_cancelled_delete_that_waits_holds_nothing_up():
    store(rig := Rig(), 1)
    delete = ask(rig, DeleteOperation, 1)
    store(rig, 1)
    rig.queue.cancel(delete.cancel())
    assert rounds(rig) == [[Opcode.STORE, Opcode.STORE]]


@pytest.mark.parametrize("in_parts", [False, True])
def test_a_delete_waits_for_a_store_that_another_thread_has_yet_to_submit(in_parts):
    (rig := Rig()).queue.order.expect(whole := new_store(rig, 1))
    ask(rig, DeleteOperation, 1)
    assert not sent(rig)
    rig.queue.submit(whole.part(slice(1), np.full(1, -1)) if in_parts else whole)
    if in_parts:
        assert rounds(rig) == [[Opcode.STORE]]
        whole.finish()
    assert rounds(rig) == [[Opcode.STORE], [Opcode.DELETE]][in_parts:]


@pytest.mark.parametrize("fails", [False, True])
def test_a_delete_waits_for_the_stores_of_other_sessions_with_its_agent(fails):
    first, second, stranger = joined_rigs(b"one agent", b"one agent", b"another")
    store(first, 1)
    (received,) = sent(first)
    for rig in (second, stranger):
        ask(rig, DeleteOperation, 1)
    assert (rounds(second), rounds(stranger)) == ([], [[Opcode.DELETE]])
    if fails:
        first.queue.fail(TransferError("lost"))
    else:
        first.agent.answer(received)
        first.pump()
    assert rounds(second) == [[Opcode.DELETE]]


def test_a_delete_waits_for_a_store_that_another_sessions_thread_has_not_taken():
    first, second = joined_rigs(b"idle agent", b"idle agent")
    first.queue.order.inbox.append(new_store(first, 1))
    ask(second, DeleteOperation, 1)
    assert rounds(second) == []
    first.queue.submit(first.queue.order.inbox.pop())
    assert rounds(first) == [[Opcode.STORE]]
    assert rounds(second) == [[Opcode.DELETE]]


def test_two_sessions_that_each_delete_and_store_a_key_do_not_wait_for_each_other():
    rigs = joined_rigs(b"busy agent", b"busy agent")
    for rig in rigs:
        delete = DeleteOperation(TimedKeys(key_array(1), 2000 * MS))
        rig.queue.order.inbox.extend([delete, new_store(rig, 1)])
    for rig in rigs:
        while rig.queue.order.inbox:
            rig.queue.submit(rig.queue.order.inbox.popleft())
    assert [rounds(rig) for rig in rigs] == 2 * [[[Opcode.DELETE], [Opcode.STORE]]]


def test_a_failed_queue_ends_the_waiting_calls_and_holds_up_no_other():
    first, second = joined_rigs(b"failing agent", b"failing agent")
    first.queue.order.expect(new_store(first, 1))
    delete = ask(first, DeleteOperation, 1)
    first.queue.fail(TransferError("lost"))
    ask(second, DeleteOperation, 1)
    assert (type(delete.error), first.queue.idle) == (TransferError, True)
    assert rounds(second) == [[Opcode.DELETE]]
