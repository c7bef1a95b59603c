"""A session as conversations see it: it rewrites keys, and encrypts tokens, as it does blocks."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b

import numpy as np

from dpu_agent.cache.index import key_words
from dpu_agent.conversations.tree import StoredBlock
from dpu_agent.core.block_ages import BlockAges
from dpu_agent.data.fairness._customer_kernels import rewrite
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.control.conversations import TOKEN_BYTES, ListedBlock
from kvlane.control.v1.conversations_pb2 import ConversationBlocks
from kvlane.customers import BY_SALT
from kvlane.errors import CodecError, ConfigError
from kvlane.keys import key_names
from kvlane.limits import KEY_BYTES, MAX_BLOCK_BYTES, MAX_CONVERSATION_TOKENS


@dataclass(frozen=True)
class SessionCaller:
    """Any thread may call."""

    session: int
    namespace: str
    owner: int
    pipeline: Pipeline
    isolation: tuple[bool, int, int]
    """The result of ``isolation_of``."""
    max_age_s: int = 0
    period: int = 0
    """The present one of a tenant with ``max_age_s``."""
    ages: BlockAges | None = None

    def period_scope(self, scope: bytes) -> bytes:
        """Return the scope that release 0.4.0 gives a conversation in the present period."""
        period = f"{self.max_age_s} {self.period}".encode()
        return blake2b(scope + period, digest_size=len(scope), person=b"period").digest()

    @cached_property
    def _sealing(self) -> Pipeline:
        return self.pipeline.only_encrypting()

    def stored_keys(self, keys: Sequence[bytes]) -> list[bytes]:
        """Return keys as the tiers have them."""
        if set(map(len, keys)) - {KEY_BYTES}:
            raise ConfigError(f"a key has another length; send {KEY_BYTES} bytes for each")
        if not self.isolation[0]:
            return list(keys)
        has_customers = int(self.namespace.endswith(BY_SALT))
        rewrite(words := key_words(key_rows(keys)), *self.isolation[1:], has_customers)
        if self.max_age_s and self.ages is not None:
            return key_names(self.ages.as_stored(words.view(np.uint8), self.max_age_s))
        return key_names(words.view(np.uint8))

    def stored(self, blocks: Sequence[ListedBlock]) -> list[StoredBlock]:
        """Check a host's blocks, and return them as they rest."""
        for _, start, size, length, tokens in blocks:
            if start + size > MAX_CONVERSATION_TOKENS:
                raise ConfigError(
                    f"a conversation has {MAX_CONVERSATION_TOKENS} tokens at most; begin another"
                )
            if not size or length > MAX_BLOCK_BYTES or len(tokens) not in (0, TOKEN_BYTES * size):
                raise ConfigError("a block's sizes are invalid; follow conversations.proto")
        pipeline, lengths = self.pipeline, {block.length for block in blocks}
        bounds = {n: pipeline.bound(n) if n and pipeline.text else n for n in lengths}
        if self._sealing.text:
            blocks = [block._replace(tokens=self._seal(block)) for block in blocks]
        keys = self.stored_keys([block.key for block in blocks])
        pairs = zip(keys, blocks, strict=True)
        return [StoredBlock(key, bounds[block.length], *block) for key, block in pairs]

    def _seal(self, block: ListedBlock) -> bytes:
        if not block.tokens:
            return b""
        frame = np.empty(self._sealing.bound(len(block.tokens)), np.uint8)
        self._sealing.encode(block.key, np.frombuffer(block.tokens, np.uint8), frame)
        return frame.tobytes()

    def open_tokens(self, blocks: ConversationBlocks) -> None:
        """Decrypt tokens in place. Tokens of a destroyed data key become empty."""
        for at, (tokens, size) in enumerate(zip(blocks.tokens[:], blocks.counts[:], strict=True)):
            if len(tokens) > TOKEN_BYTES * size:
                plain = np.empty(TOKEN_BYTES * size, np.uint8)
                try:
                    self.pipeline.decode(blocks.keys[at], np.frombuffer(tokens, np.uint8), plain)
                    blocks.tokens[at] = plain.tobytes()
                except CodecError:
                    blocks.tokens[at] = b""
