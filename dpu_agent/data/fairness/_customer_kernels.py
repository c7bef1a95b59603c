"""Give the blocks of a customer its share and its limit, and keep its id in its keys."""

from __future__ import annotations

from dpu_agent.cache._customer_kernels import customer_in, room_of
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.data.counting import Words
from dpu_agent.data.fairness._isolation_kernels import isolate
from dpu_agent.data.fairness.customers import ANY_TENANT, Table, entry_at, table_at
from dpu_agent.data.state import Connection
from kvlane.customers import HALF_BITS, HALF_MASK, KEY_MAGIC, NO_CUSTOMER, SALT_BITS
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL

_NO_ROW = -1


@kernel
def rewrite(keys: Words, digest_low: int, digest_high: int, has_customers: int) -> None:
    """Do as ``isolate``. With ``has_customers``, a key that has a customer keeps it."""
    for i in range(len(keys)):
        customer = customer_in(keys[i]) if has_customers else NO_CUSTOMER
        isolate(keys[i : i + 1], digest_low, digest_high)
        if customer != NO_CUSTOMER:
            keys[i, 1] = keys[i, 1] & HALF_MASK | (keys[i, 0] ^ KEY_MAGIC) << HALF_BITS
            keys[i, 3] = keys[i, 1] ^ customer
            if CHECKS:
                check(customer_in(keys[i]) == customer)


@kernel
def _row_of(table: Table, customer: int) -> int:
    low, high = 0, as_int(table.entry_count)
    while low < high:
        middle = (low + high) // 2
        found = entry_at(table.entries, middle).customer
        check(middle == 0 or entry_at(table.entries, middle - 1).customer < found)
        if found == customer:
            return int(middle)
        low, high = (middle + 1, high) if found < customer else (low, middle)
    return _NO_ROW


@kernel
def owner_of_key(connection: Connection, key: Words) -> int:
    """Return the session's owner, with the share that a new block of the key's customer gets."""
    owner, customer = as_int(connection.owner), customer_in(key)
    if connection.customers == NULL or customer == NO_CUSTOMER:
        return int(owner)
    table = table_at(connection.customers, 0)
    row = _row_of(table, customer)
    share = 0 if row == _NO_ROW else entry_at(table.entries, row).share
    check(0 <= share <= SHARE_MASK)
    if share == 0:
        most = words_at(table.share_bytes, SHARE_MASK + 1)[owner & SHARE_MASK]
        check(most == 0 or table.sketch != NULL)
        if most == 0 or room_of(table.sketch, customer) < most:
            return int(owner)
    return int(owner & ~SHARE_MASK | share)


@kernel
def end_of_run(connection: Connection, keys: Words, first: int) -> int:
    """Return the end of the keys from ``first`` on that have the same owner."""
    if connection.customers != NULL:
        owner = owner_of_key(connection, keys[first])
        for i in range(first + 1, len(keys)):
            if owner_of_key(connection, keys[i]) != owner:
                return i
    return len(keys)


@kernel
def has_foreign_customer(connection: Connection, keys: Words) -> bool:
    """Return whether a policy binds the session, and a key has a customer of another tenant."""
    for i in range(len(keys) if connection.tenant_bits != ANY_TENANT else 0):
        customer = customer_in(keys[i])
        if customer != NO_CUSTOMER and customer >> SALT_BITS != connection.tenant_bits:
            return True
    return False


@kernel
def has_quotas(connection: Connection) -> bool:
    """Return whether a session has customers, and any of the agent's has a limit of bytes."""
    is_counted = connection.customers != NULL and table_at(connection.customers, 0).sketch != NULL
    return bool(connection.has_customers and is_counted)


@kernel
def limit_of(connection: Connection, customer: int) -> int:
    """Return a customer's limit of stored bytes, or 0."""
    table = table_at(connection.customers, 0)
    row = _row_of(table, customer)
    return int(connection.customer_bytes if row == _NO_ROW else entry_at(table.entries, row).most)
