"""A Key Value command of a cluster's member, where the block with the highest stamp counts.

A lane reads a value by itself if the member's ``ORDER`` shows it to be the newest. Whatever needs
other members is a step for ``member_steps``, whose answer comes as a capsule's response does.
"""

from __future__ import annotations

from dpu_agent.cache.stamps import FLOOR_COUNT, Order
from dpu_agent.cluster.protocol.stamps import OLDEST
from dpu_agent.nvmeof.data import _value_kernels as values
from dpu_agent.nvmeof.data._queue_kernels import entry_of
from dpu_agent.nvmeof.data._value_kernels import Step, ask, end, keys_with
from dpu_agent.nvmeof.data.records import KEYS_AT, Command, order_at
from dpu_agent.nvmeof.wire import ONLY_IF_PRESENT, Kv, Status
from kvlane.capsule import CommandStatus, KeyStatus
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES

_TRIES = 4
_OK = int(KeyStatus.OK)


@kernel
def begin(command: Command) -> None:
    """Choose the first step."""
    check(command.is_storing == 0)
    command.tries = 1
    if entry_of(command)[0] & 0xFF == Kv.STORE.value:
        ask(command, Step.BEGIN.value, 0)
    else:
        values.begin(command)


@kernel
def go_on(command: Command, order: Address[Order], now: int) -> None:
    """Choose the next step after an answer, or end with a status."""
    step, status = command.step, command.reply & 0xFF
    check(step != Step.DONE.value and 0 < command.tries <= _TRIES)
    is_read = step in (Step.READ.value, Step.READ_PART.value)
    if step == Step.WRITE.value:
        finish_store(command, _status_of_write(command))
    elif command.capsule_status or step == Step.REFUSE.value:
        end(command, Status.INTERNAL_ERROR.value)
    elif step == Step.DELETE.value and keys_with(command, KeyStatus.ABORTED.value):
        ask(command, Step.REFUSE.value, 0)
    elif step == Step.FIND.value:
        command.old = keys_with(command, _OK) & values.PLACES
        if _is_settled(command, order_at(order, 0), now):
            values.look_at_value(command)
        else:
            ask(command, Step.VERIFY.value, 0)
    elif step in (Step.VERIFY.value, Step.LOCATE.value):
        command.old = command.reply
        values.look_at_value(command)
    elif step == Step.BEGIN.value:
        _after_begin(command)
    elif step == Step.END.value and command.status == Status.KEY_EXISTS.value:
        _try_again(command, Step.BEGIN.value)  # a read has brought the place's former block back
    elif step == Step.END.value:
        end(command, command.status)
    elif is_read and status == KeyStatus.NOT_FOUND.value and command.old:
        _try_again(command, Step.LOCATE.value)  # it is overwritten, or its block here was damaged
    else:
        values.go_on(command, 0)


@kernel
def finish_store(command: Command, status: int) -> None:
    """Have the member end a Store that it has begun."""
    check(command.is_storing != 0)
    command.status = status
    ask(command, Step.END.value, 0)


@kernel
def _is_settled(command: Command, order: Order, now: int) -> bool:
    """Return True only where ``SharedValues.is_settled`` does, which knows the exact floor."""
    if now >= order.leased_until:
        return False
    first_word = words_at(command.address + KEYS_AT + KEY_BYTES, 1)[0]
    floor, stamp = load_acquire(order.floors + 8 * (first_word & (FLOOR_COUNT - 1))), command.stamp
    if command.old == 0:
        return bool(floor == 0 and now >= order.complete_at)
    if command.old & (command.old - 1) or stamp < floor:
        return False
    is_forgotten = stamp <= order.forgotten_stamp and stamp != OLDEST
    return bool(stamp in (floor, order.base_stamp) or is_forgotten)


@kernel
def _after_begin(command: Command) -> None:
    command.new = command.reply
    check((command.new != 0) == (command.is_storing != 0))
    if command.new:
        ask(command, Step.WRITE.value, command.new)
    elif entry_of(command)[5] >> 32 & ONLY_IF_PRESENT:
        end(command, Status.KEY_DOES_NOT_EXIST.value)
    else:
        end(command, Status.KEY_EXISTS.value)


@kernel
def _status_of_write(command: Command) -> int:
    status = command.reply & 0xFF
    if command.capsule_status == CommandStatus.OVER_QUOTA.value:
        return Status.CAPACITY_EXCEEDED.value
    if command.capsule_status:
        return Status.INTERNAL_ERROR.value
    if status == KeyStatus.EXISTS.value:  # all empty values are equal
        return Status.OK.value if command.new == values.EMPTY else Status.KEY_EXISTS.value
    return int(values.STORE_STATUS[status])


@kernel
def _try_again(command: Command, step: int) -> None:
    command.tries += 1
    if command.tries > _TRIES:
        end(command, Status.INTERNAL_ERROR.value)
    else:
        ask(command, step, 0)
