"""A storage backend of SGLang's HiCache."""

from host_driver.integrations.sglang.backend import KvlaneHiCache

__all__ = ["KvlaneHiCache"]
