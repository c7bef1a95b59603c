"""Tells a customer's blocks from the others by their keys, so it needs no list of customers."""

from __future__ import annotations

from typing import Any

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import Piece, pieces
from dpu_agent.core.feature import AgentParts
from dpu_agent.data.sampling.rings import CUSTOMER_MASK
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.upkeep.clearing.tenant_blocks import Owners, TenantBlocks
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.customers import (
    SALT_BITS,
    customer_label,
    customers_of,
    labelled_customer,
    may_be_in,
    named_customer,
    tenant_bits,
    without_salt,
)
from kvlane.limits import KEY_BYTES


class CustomerBlocks(TenantBlocks):
    """The blocks of the customer whose label ends the name."""

    def __init__(self, name: str, sources: Sources) -> None:
        super().__init__(name, sources)
        self.customer = labelled_customer(name)

    def has_conversation(self, record: ConversationRecord) -> bool:
        """An engine begins the name of a customer's conversation with its label."""
        is_labelled = record.facts.name.startswith(f"{customer_label(self.customer)}/")
        return is_labelled and may_be_in(self.customer, record.facts.namespace)

    def are_own(self, piece: Piece) -> Mask:
        """Return which blocks are the customer's."""
        is_own: Mask = customers_of(piece.keys) == self.customer
        return is_own

    def has_sampled(self, _owners: Owners, customers: Owners, /) -> Mask:
        """Return which keys of the hit curve's sample are the customer's."""
        is_own: Mask = customers == self.customer & CUSTOMER_MASK
        return is_own

    def are_doubtful(self, piece: Piece) -> Mask:
        """A key leaves no doubt."""
        return np.zeros(len(piece.keys), np.bool_)

    def surely_has(self, entries: Any) -> Mask:
        """Return which entries of files or backups are the customer's."""
        keys = np.ascontiguousarray(entries["key"]).view(np.uint8).reshape(-1, KEY_BYTES)
        is_own: Mask = customers_of(keys) == self.customer
        return is_own

    may_have = surely_has


def names_around(name: str, sources: Sources) -> set[str]:
    """Return the names that cover the engines of a labelled customer."""
    customer, tenant = labelled_customer(name), name.rpartition("/")[0]
    if tenant and tenant_bits(tenant) == customer >> SALT_BITS:
        return {names_of(tenant)[-1]}
    return _engines_of(customer, sources)


def find_customer(parts: AgentParts, name: str, advance: Advance) -> str:
    """Return the labelled name of the customer that a name with a salt means; "" without one."""
    customer, directory = named_customer(name), parts.offload.key_directory
    found = without_salt(name)
    if "/" in name and name in parts.config().tenants and _engines_of(customer, parts.sources):
        return found
    if directory and any(labelled_customer(k.tenant) == customer for k in directory.tenants()):
        return found
    for piece in pieces(parts.blocks.stores, once=False):
        advance(0, 0)
        if customer in customers_of(piece.keys):
            return found
    return ""


def _engines_of(customer: int, sources: Sources) -> set[str]:
    namespaces = {each.name for each in sources.names.listed() if each.is_namespace}
    return {each for each in namespaces if may_be_in(customer, each)}
