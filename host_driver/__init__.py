"""The Python API of a host: connect to an agent on a DPU, store blocks there, fetch them back.

    namespace = host_driver.Namespace(name="chat", model="llama-3-8b", block_tokens=16)
    with host_driver.connect_sync("emulated:", namespace=namespace) as dpu:
        keys = host_driver.block_chain(dpu.root_key, tokens, namespace.block_tokens)
        dpu.store(keys, blocks)  # a buffer for each key; others share a prefix by the same keys
        found = dpu.match(keys)  # how many blocks of this prompt are stored, from its start
        dpu.retrieve(keys[:found], into=buffers[:found])

Keys: ``block_chain`` makes one for each full block of a prompt, from the tokens up to its end and
from the ``root_key`` of the connection. That is made of the namespace, which says what the bytes
mean, and of the tenant's salt. So prompts of another model or tenant have other keys, and find
nothing. The agent does not check where a key comes from: one made from the ``root_key`` of another
connection opens that one's blocks. ``adopted_key`` makes keys from an engine's own hashes.

Connections: ``connect`` is for asyncio, ``connect_sync`` for everything else, threads too. Settings
are in ``DriverConfig``, and in ``host_driver.emulated.EmulatedOptions`` for a target ``emulated:``.
A connection belongs to its process: one that is forked or spawned off it connects for itself.
``connect_with_fallback`` and ``connect_sync_with_fallback`` go on while the agent is away.

Conversations: ``dpu.conversation(name)`` keeps tokens and their rows under a name, with versions,
forks and holds. ``ConversationClient`` reaches them by name alone.

Storage: ``AdminClient`` makes, checks and restores backups, and scrubs and rebuilds files.

Results: ``print`` says in words how each key ended; ``ok`` of a result is True for keys that ended
well. Errors are in ``host_driver.errors``, all of them a ``KvlaneError``; the text says what to do.
"""

from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from host_driver import namesakes  # noqa: F401 - first: from here on all others are found

# isort: split
from kvlane import errors

if TYPE_CHECKING:
    from host_driver.admin import AdminClient
    from host_driver.client import Dpu
    from host_driver.config import DriverConfig
    from host_driver.connecting import connect, connect_sync
    from host_driver.conversations.awaited import Conversation
    from host_driver.conversations.by_name import ConversationClient
    from host_driver.conversations.conversation import ConversationRows, SyncConversation
    from host_driver.fallback.clients import (
        FallbackDpu,
        SyncFallbackDpu,
        connect_sync_with_fallback,
        connect_with_fallback,
    )
    from host_driver.fallback.config import FallbackConfig
    from host_driver.results import OffloadResult, RetrieveResult, StoreResult
    from host_driver.sync import SyncDpu
    from kvlane.capsule import KeyStatus
    from kvlane.codecs.cache_layout import CacheLayout
    from kvlane.codecs.custom import custom_step
    from kvlane.codecs.steps import Step
    from kvlane.keys import adopted_key, block_chain, block_key
    from kvlane.namespace import Namespace

    __version__: str

__all__ = [
    "AdminClient",
    "CacheLayout",
    "Conversation",
    "ConversationClient",
    "ConversationRows",
    "Dpu",
    "DriverConfig",
    "FallbackConfig",
    "FallbackDpu",
    "KeyStatus",
    "Namespace",
    "OffloadResult",
    "RetrieveResult",
    "Step",
    "StoreResult",
    "SyncConversation",
    "SyncDpu",
    "SyncFallbackDpu",
    "adopted_key",
    "block_chain",
    "block_key",
    "connect",
    "connect_sync",
    "connect_sync_with_fallback",
    "connect_with_fallback",
    "custom_step",
    "errors",
]

_HOMES = {
    "AdminClient": "host_driver.admin",
    "CacheLayout": "kvlane.codecs.cache_layout",
    "Conversation": "host_driver.conversations.awaited",
    "ConversationClient": "host_driver.conversations.by_name",
    "ConversationRows": "host_driver.conversations.conversation",
    "Dpu": "host_driver.client",
    "DriverConfig": "host_driver.config",
    "FallbackConfig": "host_driver.fallback.config",
    "FallbackDpu": "host_driver.fallback.clients",
    "KeyStatus": "kvlane.capsule",
    "Namespace": "kvlane.namespace",
    "OffloadResult": "host_driver.results",
    "RetrieveResult": "host_driver.results",
    "Step": "kvlane.codecs.steps",
    "custom_step": "kvlane.codecs.custom",
    "StoreResult": "host_driver.results",
    "SyncConversation": "host_driver.conversations.conversation",
    "SyncDpu": "host_driver.sync",
    "SyncFallbackDpu": "host_driver.fallback.clients",
    "adopted_key": "kvlane.keys",
    "block_chain": "kvlane.keys",
    "block_key": "kvlane.keys",
    "connect": "host_driver.connecting",
    "connect_sync": "host_driver.connecting",
    "connect_sync_with_fallback": "host_driver.fallback.clients",
    "connect_with_fallback": "host_driver.fallback.clients",
}
"""The module of each name. It is imported on first use, because the data path loads numba."""


def _import_attribute(name: str) -> object:
    if name == "__version__":
        return import_module("kvlane").__version__
    if name in _HOMES:
        globals()[name] = getattr(import_module(_HOMES[name]), name)
        return globals()[name]
    spec = find_spec(f"{__name__}.{name}") if name.isidentifier() and name[0] != "_" else None
    if spec is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if spec.submodule_search_locations is not None:  # the caller may name a module in it next
        for home in _HOMES.values():
            import_module(home)
    return import_module(spec.name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


if not TYPE_CHECKING:  # a type checker would accept any name
    __getattr__ = _import_attribute
