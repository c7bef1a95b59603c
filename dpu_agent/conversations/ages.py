"""A tenant's ``max_age_s`` for conversations. A version expires when its first tokens are that old.

Rows are blocks, which expire by themselves. An expired version keeps only its length, so that it
reads as lost and not as empty. Once all versions have expired, the name goes too.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b

from dpu_agent.base.tenant_names import names_of
from dpu_agent.conversations.tree import StoredBlock
from kvlane.control.v1.conversations_pb2 import Conversation, ConversationVersion
from kvlane.errors import ConfigError
from kvlane.limits import KEY_BYTES

ERASED_MS = 1
"""The ``oldest_ms`` of a version whose tokens have left the catalogue."""
ERASED_NAME = "(expired)"
_NO_KEY = blake2b(b"expired", digest_size=KEY_BYTES).digest()


def oldest_ms_of(facts: Conversation, version: ConversationVersion) -> int:
    """Return the time of the commit that brought a version's first tokens."""
    return version.oldest_ms or facts.created_ms


def lost_blocks(version: ConversationVersion) -> list[StoredBlock]:
    """Return the list of an expired version: one block of its length, without tokens and rows."""
    return [StoredBlock(_NO_KEY, 0, _NO_KEY, 0, version.tokens, 0, b"")] if version.tokens else []


class MaxAges:
    """The tenants' limits. Any thread may call."""

    def __init__(self, max_ages_s: Mapping[str, int]) -> None:
        self._max_ages_s = max_ages_s
        self.shortest_s = min(max_ages_s.values(), default=0)

    def of(self, facts: Conversation) -> int:
        """Return a conversation's limit in seconds; 0 for none."""
        return self._max_ages_s.get(names_of(facts.namespace)[-1], 0)

    def end_ms(self, facts: Conversation, version: ConversationVersion) -> int:
        """Return the time at which a version expires; 0 for never."""
        max_age_s = self.of(facts)
        return max_age_s and oldest_ms_of(facts, version) + 1000 * max_age_s

    def has_expired(self, facts: Conversation, version: ConversationVersion, now_ms: int) -> bool:
        """Return whether a version has reached the limit, or an earlier one."""
        return version.oldest_ms == ERASED_MS or 0 < self.end_ms(facts, version) <= now_ms

    def is_over(self, facts: Conversation, now_ms: int) -> bool:
        """Return whether nothing is left of a conversation but that it has expired."""
        if not facts.versions and max(facts.leases.values(), default=0) > now_ms:
            return False
        versions = facts.versions or [ConversationVersion()]
        return all(self.has_expired(facts, each, now_ms) for each in versions)


def outlasting_hold(max_age_s: int, left_ms: int) -> ConfigError:
    """Return the error for a hold that would end after its rows."""
    limit = f"the tenant's max_age_s of {max_age_s}"
    if left_ms <= 0:
        return ConfigError(
            f"the conversation's oldest rows have reached {limit}; read it, and append them again"
        )
    return ConfigError(
        f"the conversation's oldest rows reach {limit} in {left_ms // 1000} s, so the hold cannot "
        f"last; hold it for no longer than that"
    )
