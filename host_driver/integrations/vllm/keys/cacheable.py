"""Finds the requests whose KV depends on something that their block hashes leave out."""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from functools import cache
from typing import Any

NOT_CAUSAL = ("HrmTextForCausalLM", "NemotronForDecision", "UnlimitedOCRForCausalLM")
"""Models whose KV of a token depends on later tokens, or on where the prompt ends."""
_MASK_ARGUMENTS = ("prefix_lm_len", "segment_lengths")
"""Keys of a request's ``extra_args`` that change its attention mask."""
_PLACEHOLDER_FIELDS = tuple(
    f"{medium}_token_{ending}"
    for medium in ("image", "video", "audio")
    for ending in ("id", "index")
)
_UNIQUE_ID = re.compile(r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}", re.IGNORECASE)
"""A UUID or a digest, such as vLLM's own hash of a medium."""

_logger = logging.getLogger(__name__)


def cacheable_under(engine: Any) -> Callable[[Any], bool]:
    """Return a test of whether a ``Request`` to this engine may load and save blocks."""
    if cause := _cause_to_cache_nothing(engine):
        _logger.warning("kvlane: no request is cached, because %s", cause)
        return lambda _request: False
    counts_media = _names_media_by_counter(engine)
    if counts_media:
        _logger.warning(
            "kvlane: requests with media are not cached, because vLLM does not hash media; "
            "pass --enable-prefix-caching, or a --mm-processor-cache-gb above 0"
        )
    configuration = engine.model_config.hf_config
    tokens = [getattr(configuration, name, None) for name in _PLACEHOLDER_FIELDS]
    placeholders = {token for token in tokens if isinstance(token, int)}

    def is_cacheable(request: Any) -> bool:
        # A streaming request may get its media later.
        if counts_media and (request.mm_features or request.resumable):
            return False
        return not (
            _has_own_mask(request)
            or _has_reusable_media_id(request)
            or _has_ambiguous_embeddings(request)
            or _has_media_elsewhere(request, placeholders)
        )

    return is_cacheable


def _cause_to_cache_nothing(engine: Any) -> str:
    """Return why no block of this engine follows from the tokens up to its end, or ""."""
    model = engine.model_config
    architectures = getattr(model.hf_config, "architectures", None) or ()
    is_causal = (
        getattr(model.hf_config, "is_causal", True)
        and not getattr(getattr(engine, "attention_config", None), "use_non_causal", False)
        and getattr(engine, "diffusion_config", None) is None
        and not any(name in NOT_CAUSAL for name in architectures)
    )
    if not is_causal:
        return "this model's attention is not causal"
    if getattr(model, "is_encoder_decoder", False):
        return "this model's decoder attends to an encoder"
    if getattr(getattr(model, "multimodal_config", None), "mm_encoder_only", False):
        return "this engine runs only the encoder of media"
    return ""


def _names_media_by_counter(engine: Any) -> bool:
    """Whether vLLM hashes no media, and numbers them anew in each engine."""
    media = getattr(engine.model_config, "multimodal_config", None)
    if media is None:
        return False
    return not media.mm_processor_cache_gb and not engine.cache_config.enable_prefix_caching


def _has_reusable_media_id(request: Any) -> bool:
    """Whether a client has named a medium, as "image-1", which vLLM then takes for its hash."""
    names = (medium.mm_hash or medium.identifier for medium in request.mm_features or ())
    if all(map(_UNIQUE_ID.search, names)):
        return False
    _warn_of_media_ids()
    return True


@cache
def _warn_of_media_ids() -> None:
    _logger.warning(
        "kvlane: a request is not cached, because the uuid of its medium may mean another medium "
        "elsewhere; give a random UUID or a digest of the medium, or leave the uuid out"
    )


def _has_own_mask(request: Any) -> bool:
    arguments = getattr(request.sampling_params, "extra_args", None) or ()
    return any(name in arguments for name in _MASK_ARGUMENTS)


def _has_ambiguous_embeddings(request: Any) -> bool:
    """Whether a prompt mixes embeddings with token 0, which stands for them in the hashes."""
    if request.prompt_is_token_ids is None:
        return False
    pairs = zip(request.prompt_token_ids, request.prompt_is_token_ids, strict=False)
    return any(is_token and token == 0 for token, is_token in pairs)


def _has_media_elsewhere(request: Any, placeholders: set[int]) -> bool:
    """Whether another engine has computed the KV of media that this request does not name."""
    handover = request.kv_transfer_params
    if not isinstance(handover, dict) or request.mm_features:
        return False
    if handover.get("mrope_position_delta"):
        return True
    return bool(placeholders) and not placeholders.isdisjoint(request.prompt_token_ids or ())
