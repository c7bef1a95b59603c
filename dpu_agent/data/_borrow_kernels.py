"""Pass arrays between kernels without counting references, also by address.

numba counts each array in an argument with two atomic operations per call, unless it can prove
them needless. ``Serving`` holds the arrays of three stores, and every action of a command takes it.

The loop calls its optional parts by address, so an agent without them does not compile them.
"""

from __future__ import annotations

import ctypes
from typing import Any

import numba
import numpy as np
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import new_ledger, new_slot_table
from dpu_agent.cache.index import new_index
from dpu_agent.cache.policy.base import PolicyCalls
from dpu_agent.data.state import Serving
from kvlane.jit import JIT_ENABLED
from kvlane.verbs.calls import VerbCalls


def _without_owners(context: Any, builder: Any, kind: Any, value: Any) -> Any:
    if isinstance(kind, types.Array):
        array = context.make_array(kind)(context, builder, value)
        array.meminfo = array.meminfo.type(None)
        return array._getvalue()
    for i, member in enumerate(kind if isinstance(kind, types.BaseTuple) else ()):
        item = _without_owners(context, builder, member, builder.extract_value(value, i))
        value = builder.insert_value(value, item, i)
    return value


def _borrowed(_typing_context: Any, kind: Any) -> Any:
    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return _without_owners(context, builder, kind, args[0])

    return kind(kind), codegen


borrowed: Any = intrinsic(_borrowed) if JIT_ENABLED else lambda value: value
"""Copy nested tuples of numbers and arrays. Python must keep the original arrays alive."""


def _serving_type() -> Any:
    policy = PolicyCalls._make([0] * len(PolicyCalls._fields))
    tables = new_index(1, 0), new_slot_table(1), new_ledger(1, 1, 1, 1)
    store = StoreArrays(*tables, policy, 0, False, 0, np.empty(0, np.uint16))
    calls = VerbCalls._make([0] * len(VerbCalls._fields))
    return numba.typeof(Serving(store, store, store, calls, 0, 0, 0))


def _address_of(_typing_context: Any, kind: Any) -> Any:
    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        value = _without_owners(context, builder, kind, args[0])
        word = context.get_value_type(types.int64)
        return builder.ptrtoint(cgutils.alloca_once_value(builder, value), word)

    return (types.int64(kind), codegen) if kind == _serving_type() else None


def _serving_at(_typing_context: Any, _address: Any) -> Any:
    kind = _serving_type()

    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.load(builder.inttoptr(args[0], context.get_value_type(kind).as_pointer()))

    return kind(types.int64), codegen


address_of: Any = intrinsic(_address_of) if JIT_ENABLED else id
"""Return an address for a ``Serving``, which is valid until the calling kernel returns."""
serving_at: Any = (
    intrinsic(_serving_at)
    if JIT_ENABLED
    else lambda address: ctypes.cast(address, ctypes.py_object).value
)
"""Return the ``Serving`` of such an address."""
