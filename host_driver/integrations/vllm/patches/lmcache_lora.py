"""Puts a request's LoRA adapter into LMCache's keys. This runs in vLLM, by kvlane's plugin.

LMCache hashes only tokens, and names an image by other ids in place of its tokens. An adapter
changes the first ids likewise, on which the hash of every chunk builds.
"""

from __future__ import annotations

import logging
import struct
from functools import cache
from hashlib import blake2b
from typing import Any

from host_driver.integrations.private_parts.lmcache import LmcacheConnectorPart
from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.vllm.keys.adapters import AdapterSuffixes
from kvlane.errors import ConfigError

_MARKS = struct.Struct("<4I")
_LARGEST_ID = (1 << 31) - 1

_logger = logging.getLogger(__name__)


@cache
def keep_adapters_apart() -> None:
    """Wrap LMCache's record of a request, and vLLM's load of an adapter.

    A release that lacks them is refused later, and only if its server turns out to use kvlane.
    """
    suffixes = AdapterSuffixes()

    def track_and_mark(track: Any, self: Any, request: Any, *args: Any, **kwargs: Any) -> None:
        track(self, request, *args, **kwargs)
        if suffix := suffixes.of(request.lora_request):
            marks = _MARKS.unpack(blake2b(suffix, digest_size=_MARKS.size).digest())
            ids = self.mm_adjusted_prompt_ids or list(request.all_token_ids[: len(marks)])
            for at, mark in enumerate(marks[: len(ids)]):
                ids[at] ^= mark & _LARGEST_ID
            self.mm_adjusted_prompt_ids = ids

    def note_and_add(add_lora: Any, self: Any, lora_request: Any) -> Any:
        suffixes.note_load(lora_request)
        return add_lora(self, lora_request)

    try:
        LmcacheConnectorPart.HASHED_IDS.owner()
        LmcacheConnectorPart.NEW_TRACKER.wrap(track_and_mark)
        VllmPart.ADD_LORA.wrap(note_and_add)
    except (ConfigError, ImportError) as error:
        _logger.warning("kvlane: LMCache's keys name no LoRA adapter. %s", error)
