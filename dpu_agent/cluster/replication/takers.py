"""The members that may get copies of a batch, in the order in which they are offered it."""

from __future__ import annotations

from collections.abc import Iterator

from dpu_agent.cluster.protocol.node import DOUBTFUL, FAILED, LAGGING, Node
from dpu_agent.cluster.protocol.placement.copies import CopyPlan
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of
from dpu_agent.cluster.replication.offers import Offers
from kvlane.capsule import KeyArray


class Takers:
    """Each iteration judges the members anew, and only as many as its caller takes."""

    def __init__(self, node: Node, offers: Offers, keys: KeyArray, *, is_store: bool) -> None:
        """A STORE waits for no taker's turn, and as a last resort tries those that have failed."""
        self._node, self._offers, self._is_store = node, offers, is_store
        self._fingerprint = int(fingerprints_of(keys[:1])[0])
        self.plan = node.around().copies

    def renew_plan(self) -> CopyPlan:
        """Follow the present members from now on, and return their plan."""
        self.plan = self._node.around().copies
        return self.plan

    def __iter__(self) -> Iterator[int]:
        ranked = self._node.copy_takers(self.plan, self._fingerprint, self._flaw_of)
        has_failed = self._offers.has_failed
        return (boot for boot in ranked if self._is_store or not has_failed(boot))

    def _flaw_of(self, boot: int) -> int:
        if self._offers.has_failed(boot):
            return FAILED
        if self._offers.is_full(boot):
            return DOUBTFUL
        return LAGGING * (not self._is_store and self._offers.window.lags(boot))
