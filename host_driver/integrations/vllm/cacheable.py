"""Finds the requests whose KV depends on something that their block hashes leave out."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def cacheable_under(engine: Any) -> Callable[[Any], bool]:
    """Return a test of whether a ``Request`` to this engine may load and save blocks."""
    counts_media = _names_media_by_counter(engine)

    def is_cacheable(request: Any) -> bool:
        # A streaming request may get its media later.
        return not (counts_media and (request.mm_features or request.resumable))

    return is_cacheable


def _names_media_by_counter(engine: Any) -> bool:
    """Whether vLLM hashes no media, and numbers them anew in each engine."""
    media = getattr(engine.model_config, "multimodal_config", None)
    if media is None:
        return False
    return not media.mm_processor_cache_gb and not engine.cache_config.enable_prefix_caching
