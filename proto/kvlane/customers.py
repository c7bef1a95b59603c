"""Customers: the owners below an engine's tenant, which the requests' ``cache_salt`` tells apart.

A block's key carries its customer's id, so the owner reaches every tier, file, backup and member,
and nothing lists the customers. With the key as four little-endian words:

    high half of word 1 = low half of word 0 XOR KEY_MAGIC
    word 3              = word 1 XOR id

An id has 15 bits of its tenant's digest, then 48 bits of the digest of tenant and salt.
"""

from __future__ import annotations

import re
from hashlib import blake2b

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray

BY_SALT = " by salt"
"""Ends the name of a namespace whose keys may carry customers."""
CUSTOMERS = "customers"
"""The feature of an agent that reads them."""
NO_CUSTOMER = 0
KEY_MAGIC = 0x6B76_6375
HALF_BITS, HALF_MASK = 32, 0xFFFF_FFFF
SALT_BITS = 48
NAME_TAG = b"\xffkvlane\xfe"
SUFFIX_BYTES = len(NAME_TAG) + 8
_TENANT_BITS = 15
_LABEL = re.compile(r"(?:^|/)@([0-7][0-9a-f]{15})\Z")


def _digest(text: str, bits: int) -> int:
    hasher = blake2b(text.encode(errors="surrogatepass"), digest_size=8, person=b"kvlane customer")
    return int.from_bytes(hasher.digest(), "little") % (1 << bits)


def tenant_bits(tenant: str) -> int:
    """Return the high bits of the ids of all customers below a name's first part."""
    return _digest(tenant.partition("/")[0], _TENANT_BITS)


def customer_id(tenant: str, cache_salt: str) -> int:
    """Return the id of a salt's customer. ``tenant`` is the engine's, and may be empty."""
    name = f"{tenant}/{cache_salt}" if tenant else cache_salt
    return tenant_bits(tenant) << SALT_BITS | (_digest(name, SALT_BITS) or 1)


def customer_label(customer: int) -> str:
    """Return the text that stands for a customer wherever its salt must not show."""
    return f"@{customer:016x}"


def labelled_customer(name: str) -> int:
    """Return the id whose label ends a name, or ``NO_CUSTOMER``."""
    return int(found[1], 16) if (found := _LABEL.search(name)) else NO_CUSTOMER


def named_customer(name: str) -> int:
    """Return the id for an operator's ``TENANT/LABEL``, ``TENANT/SALT`` or ``SALT``."""
    tenant, slash, salt = name.partition("/")
    return labelled_customer(name) or (
        customer_id(tenant, salt) if slash else customer_id("", name)
    )


def customer_name(tenant: str, customer: int) -> str:
    """Return the name by which an operator means a customer, without its salt."""
    return f"{tenant}/" * bool(tenant) + customer_label(customer)


def without_salt(name: str) -> str:
    """Return the ``customer_name`` for a name that ``named_customer`` takes."""
    tenant, slash, _ = name.partition("/")
    return customer_name(tenant if slash else "", named_customer(name))


def may_be_in(customer: int, namespace: str) -> bool:
    """Return whether a namespace may have blocks of a customer."""
    tenants = tenant_bits(namespace), tenant_bits("")
    return namespace.endswith(BY_SALT) and customer >> SALT_BITS in tenants


def customer_suffix(tenant: str, cache_salt: str | None) -> bytes:
    """Return the part of a block's name that stands for its customer; empty without a salt."""
    return NAME_TAG + customer_id(tenant, cache_salt).to_bytes(8, "big") if cache_salt else b""


def customer_of_suffix(suffix: bytes) -> int:
    """Reverse ``customer_suffix``."""
    return int.from_bytes(suffix.removeprefix(NAME_TAG), "big")


def mark_keys(keys: NDArray[np.uint8], customer: int) -> None:
    """Write a customer's id into keys, which are the last axis."""
    words = keys.view(np.int64)
    words[..., 1] = words[..., 1] & HALF_MASK | (words[..., 0] ^ KEY_MAGIC) << HALF_BITS
    words[..., 3] = words[..., 1] ^ customer


def customers_of(keys: KeyArray) -> NDArray[np.int64]:
    """Return each key's customer, or ``NO_CUSTOMER``."""
    words = np.ascontiguousarray(keys).view(np.int64)
    is_marked = (words[:, 1] >> HALF_BITS ^ words[:, 0]) & HALF_MASK == KEY_MAGIC
    return np.where(is_marked, np.maximum(words[:, 1] ^ words[:, 3], NO_CUSTOMER), NO_CUSTOMER)


def customer_of(key: bytes) -> int:
    """Return one key's customer, or ``NO_CUSTOMER``."""
    return int(customers_of(np.frombuffer(key, np.uint8)[None])[0])
