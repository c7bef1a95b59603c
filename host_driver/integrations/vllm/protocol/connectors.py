"""Finds kvlane and its siblings in vLLM's ``kv_transfer_config``, and sets its policy."""

from __future__ import annotations

import logging
from typing import Any

CONNECTOR = "KvlaneConnector"
_TIER = "KvlaneTier"
_CONSUMERS = ("kv_consumer", "kv_both")

Fields = dict[str, Any]

_logger = logging.getLogger(__name__)


def have_lost_blocks_computed(transfer: Any) -> None:
    """Make vLLM recompute lost blocks instead of failing their request."""
    if transfer.kv_load_failure_policy != "recompute":
        transfer.kv_load_failure_policy = "recompute"
        _logger.warning(
            'kvlane: kv_load_failure_policy is now "recompute", so a failed load fails no request'
        )


def connector_settings(transfer: Fields) -> list[Fields]:
    """Return the settings of kvlane's connectors."""
    return [_extra(each) for each in _leaves(transfer) if each.get("kv_connector") == CONNECTOR]


def tier_settings(transfer: Fields) -> list[Fields]:
    """Return the settings of kvlane's tiers."""
    tiers = (tier for each in _leaves(transfer) for tier in _listed(each, "secondary_tiers"))
    return [tier for tier in tiers if tier.get("type") == _TIER]


def only_kvlane_consumes(transfer: Fields) -> bool:
    """Whether kvlane is there, and no other connector makes this a decode engine."""
    leaves = _leaves(transfer)
    others = [each for each in leaves if not (connector_settings(each) or tier_settings(each))]
    return others != leaves and not any(each.get("kv_role") in _CONSUMERS for each in others)


def _leaves(transfer: Fields) -> list[Fields]:
    """Return the connectors inside all ``MultiConnector``s, or else the only one."""
    children = _listed(transfer, "connectors")
    return [leaf for child in children for leaf in _leaves(child)] or [transfer]


def _extra(transfer: Fields) -> Fields:
    return transfer.get("kv_connector_extra_config") or {}


def _listed(transfer: Fields, key: str) -> list[Fields]:
    """Return a list of settings. Other connectors may use the key in their own way."""
    values = _extra(transfer).get(key)
    return [each for each in values if isinstance(each, dict)] if isinstance(values, list) else []
