"""Puts a request's LoRA adapter into LMCache's keys. This runs in vLLM, by kvlane's plugin.

LMCache hashes only tokens, and names an image by other ids in place of its tokens. An adapter
changes the first ids likewise, on which the hash of every chunk builds.
"""

from __future__ import annotations

import struct
from functools import cache, wraps
from hashlib import blake2b
from importlib import import_module
from typing import Any

from host_driver.integrations.releases import LMCACHE
from host_driver.integrations.vllm.keys.adapters import AdapterSuffixes

_MARKS = struct.Struct("<4I")
_LARGEST_ID = (1 << 31) - 1


@cache
@LMCACHE.fitting()
def keep_adapters_apart() -> None:
    """Wrap LMCache's record of a request, and vLLM's load of an adapter."""
    tracker = import_module("lmcache.integration.vllm.lmcache_mp_metadata").LMCacheMPRequestTracker
    if "mm_adjusted_prompt_ids" not in tracker.__annotations__:
        raise LMCACHE.misfit("its keys cannot be made to name LoRA adapters")
    core = import_module("vllm.v1.engine.core").EngineCore
    track, add_lora, suffixes = tracker.__init__, core.add_lora, AdapterSuffixes()

    @wraps(track)
    def track_and_mark(self: Any, request: Any, *args: Any, **kwargs: Any) -> None:
        track(self, request, *args, **kwargs)
        if suffix := suffixes.of(request.lora_request):
            marks = _MARKS.unpack(blake2b(suffix, digest_size=_MARKS.size).digest())
            ids = self.mm_adjusted_prompt_ids or list(request.all_token_ids[: len(marks)])
            for at, mark in enumerate(marks[: len(ids)]):
                ids[at] ^= mark & _LARGEST_ID
            self.mm_adjusted_prompt_ids = ids

    @wraps(add_lora)
    def note_and_add(self: Any, lora_request: Any) -> Any:
        suffixes.note_load(lora_request)
        return add_lora(self, lora_request)

    tracker.__init__, core.add_lora = track_and_mark, note_and_add
