"""Pass a lane's state to a kernel that is called by address.

The loop calls its optional parts by address, so an agent without them does not compile them.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any

import numba
import numpy as np
from numba import types
from numba.extending import intrinsic

from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import new_ledger, new_slot_table
from dpu_agent.cache.index import new_index
from dpu_agent.cache.policy.base import PolicyCalls
from dpu_agent.data.state import Serving
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.jit.references import as_passed
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.calls import VerbCalls


def _serving_type() -> Any:
    policy = PolicyCalls._make([0] * len(PolicyCalls._fields))
    tables = new_index(1, 0), new_slot_table(1), new_ledger(1, 1, 1, 1)
    store = StoreArrays(*tables, policy, NULL, False, NULL, np.empty(0, np.uint16))
    calls = VerbCalls._make([0] * len(VerbCalls._fields))
    return as_passed(numba.typeof(Serving(store, store, store, calls, NULL, NULL, 0)))


def _address_of(_typing_context: Any, kind: Any) -> Any:
    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.ptrtoint(args[0], context.get_value_type(types.int64))

    return (types.int64(kind), codegen) if kind == _serving_type() else None


def _serving_at(_typing_context: Any, _address: Any) -> Any:
    kind = _serving_type()

    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        return builder.inttoptr(args[0], context.get_value_type(kind))

    return kind(types.int64), codegen


address_of: Callable[[Serving], Address[Serving]] = (
    intrinsic(_address_of) if JIT_ENABLED else lambda serving: Address(id(serving))
)
"""Return an address for a ``Serving``, which is valid until the calling kernel returns."""
serving_at: Callable[[Address[Serving]], Serving] = (
    intrinsic(_serving_at)
    if JIT_ENABLED
    else lambda address: ctypes.cast(address, ctypes.py_object).value
)
"""Return the ``Serving`` of such an address."""
