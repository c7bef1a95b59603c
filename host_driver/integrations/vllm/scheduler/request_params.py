"""The limits and the handover in a request's ``kv_transfer_params``."""

from __future__ import annotations

import logging
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

SAVED_TOKENS = "kvlane_saved_tokens"
"""The key under which a prefill engine's answer names the tokens that it saves."""
UNLIMITED = sys.maxsize

_logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RequestParams:
    """A request's parameters for the connector. All counts are tokens."""

    max_load_tokens: int = UNLIMITED
    """The most that is loaded beyond the hit in vLLM's own cache."""
    max_offload_tokens: int = UNLIMITED
    """The longest prefix that is saved."""
    handed_tokens: int = 0
    """The prefix that a prefill engine is saving."""
    is_prefill: bool = False
    """Whether another engine decodes the request."""
    replaces: bool = False
    """Whether it computes all its blocks, and stores them in place of the agent's."""
    save_answers: bool | None = None
    """Whether the generated tokens are saved too. None leaves that to the engine."""


def params_of(request: Any) -> RequestParams:
    """Read a request's parameters. An invalid one is ignored, as vLLM's connectors do."""
    given = request.kv_transfer_params
    if not isinstance(given, Mapping):
        return RequestParams()
    return RequestParams(
        max_load_tokens=_count(given, "max_load_tokens", UNLIMITED),
        max_offload_tokens=_count(given, "max_offload_tokens", UNLIMITED),
        handed_tokens=_count(given, SAVED_TOKENS, 0),
        is_prefill=bool(given.get("do_remote_decode")),
        replaces=given.get("kvlane_replace") is True,
        save_answers=_switch(given, "save_answers"),
    )


def awaits_direct_transfer(request: Any) -> bool:
    """Whether a connector such as NIXL has yet to fetch the prompt's KV from a prefill engine."""
    given = request.kv_transfer_params
    if not isinstance(given, Mapping):
        return False
    return bool(given.get("do_remote_prefill") and given.get("remote_engine_id"))


def _count(given: Mapping[str, Any], name: str, default: int) -> int:
    value = given.get(name)
    if type(value) is int and value >= 0:
        return value
    if value is not None:
        _warn_once(name, "a whole number from 0 on")
    return default


def _switch(given: Mapping[str, Any], name: str) -> bool | None:
    value = given.get(name)
    if value is None or isinstance(value, bool):
        return value
    _warn_once(name, "true or false")
    return None


@cache
def _warn_once(name: str, valid: str) -> None:
    """Clients choose the parameters, and must not fill the log."""
    _logger.warning("kvlane: a request's %s is ignored; pass %s", name, valid)
