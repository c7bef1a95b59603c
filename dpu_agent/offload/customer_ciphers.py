"""Gives each customer in a namespace data keys of its own, in the file of ``NAMESPACE/LABEL``."""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from functools import lru_cache

from dpu_agent.offload.frames import Bytes
from dpu_agent.offload.key_ciphers import TenantCipher
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.needed_keys import NeededKeys
from kvlane.customers import SALT_BITS, customer_label, customer_of
from kvlane.errors import CodecError
from kvlane.limits import MAX_CUSTOMER_KEYS

_OPEN_CIPHERS = 256
"""The number of customers' keys that stay in memory. Each takes about 100 KiB."""
_COUNT_EVERY_S = 10.0
_REFUSAL_SHOWN_S = 300.0


class CustomerKeys:
    """The ciphers of an agent's customers, and the limit of their number. Any thread may call."""

    def __init__(self, directory: KeyDirectory, open_cipher: Callable[[str], TenantCipher]) -> None:
        self._files = directory.files
        self.cipher_of = lru_cache(_OPEN_CIPHERS)(open_cipher)
        self._counted_s = -math.inf
        self._refusal = 0.0, ""
        """The end of the condition, and its cause."""

    def admit(self, name: str, customer: int) -> None:
        """Raise ``CodecError`` if a customer has no key, and its tenant may not have another."""
        counts, tenant = self._files.index.customers, customer >> SALT_BITS
        if counts[tenant] < MAX_CUSTOMER_KEYS or self._files.current(name).wrapped:
            return
        if time.monotonic() > self._counted_s + _COUNT_EVERY_S:
            self._counted_s = time.monotonic()
            self._files.refresh()  # an operator may have destroyed keys
        if counts[tenant] >= MAX_CUSTOMER_KEYS:
            cause = (
                f"the tenant of {name.rpartition('/')[0]!r} has data keys for "
                f"{MAX_CUSTOMER_KEYS:,} customers, so the blocks of new ones are not stored"
            )
            self._refusal = time.monotonic() + _REFUSAL_SHOWN_S, cause
            raise CodecError(cause)

    def causes(self) -> dict[str, str]:
        """Return the condition."""
        until_s, cause = self._refusal
        return {"customer_keys_full": cause} if time.monotonic() < until_s else {}


class CipherByCustomer(TenantCipher):
    """The cipher of a namespace by salt. Only a block without a customer has its keys."""

    suits_threads = False

    def __init__(
        self, directory: KeyDirectory, namespace: str, needed: NeededKeys, customers: CustomerKeys
    ) -> None:
        super().__init__(directory, namespace, needed)
        self._namespace, self._customers = namespace, customers

    def encrypt(self, algorithm: str, key: bytes, header: bytes, body: Bytes, out: Bytes) -> int:
        """Encrypt with the data key of the block's customer, whose first block creates it."""
        if not (customer := customer_of(key)):
            return super().encrypt(algorithm, key, header, body, out)
        self._customers.admit(name := self._name_of(customer), customer)
        return self._customers.cipher_of(name).encrypt(algorithm, key, header, body, out)

    def decrypt(self, algorithm: str, key: bytes, frame: Bytes, body: Bytes) -> None:
        """Decrypt with a data key of the block's customer."""
        if customer := customer_of(key):
            self._customers.cipher_of(self._name_of(customer)).decrypt(algorithm, key, frame, body)
        else:
            super().decrypt(algorithm, key, frame, body)

    def _name_of(self, customer: int) -> str:
        return f"{self._namespace}/{customer_label(customer)}"
