"""The ciphers that an agent has in use."""

from __future__ import annotations

import threading
from weakref import WeakValueDictionary

from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.customer_ciphers import CipherByCustomer, CustomerKeys
from dpu_agent.offload.key_ciphers import TenantCipher
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.needed_keys import NeededKeys
from kvlane.customers import BY_SALT
from kvlane.errors import ConfigError, StorageError


class TenantCiphers:
    """The ciphers of the tenants with open sessions. Unusable keys raise ``ConfigError`` here."""

    def __init__(self, config: OffloadConfig, needed: NeededKeys) -> None:
        self.directory, self._needed = KeyDirectory(config), needed
        try:
            needed.begin(self.directory)
        except StorageError as error:
            raise ConfigError(str(error)) from error
        self._lock = threading.Lock()
        self._open: WeakValueDictionary[str, TenantCipher] = WeakValueDictionary()
        self.customers = CustomerKeys(self.directory, self.of)

    def of(self, tenant: str) -> TenantCipher:
        """Return the cipher that a tenant's sessions share. This touches no file."""
        facts = self.directory, tenant, self._needed
        is_by_salt = tenant.endswith(BY_SALT)
        cipher = CipherByCustomer(*facts, self.customers) if is_by_salt else TenantCipher(*facts)
        with self._lock:
            return self._open.setdefault(tenant, cipher)
