"""The members that may get copies of a batch, in the order in which they are offered it."""

from __future__ import annotations

from collections.abc import Iterator

from dpu_agent.features.cluster.offers import Offers
from kvlane.capsule import KeyArray
from kvlane.cluster.node import Node
from kvlane.cluster.placement import fingerprints_of
from kvlane.cluster.roster import SUSPECT

_LAGGING, _DOUBTFUL, _FAILED = 1, 2, 3


class Takers:
    """Each iteration judges the members anew, and only as many as its caller takes."""

    def __init__(self, node: Node, offers: Offers, keys: KeyArray, *, is_store: bool) -> None:
        """A STORE waits for no taker's turn, and as a last resort tries those that have failed."""
        self._node, self._offers, self._is_store = node, offers, is_store
        self._fingerprint = int(fingerprints_of(keys[:1])[0])
        self.plan = node.around().copies

    def __iter__(self) -> Iterator[int]:
        later: dict[int, int] = {}
        for boot in self.plan.in_order(self._fingerprint):
            if boot == self._node.mail.boot:
                continue
            if not (flaw := self._flaw_of(boot)):
                yield boot
            elif flaw != _FAILED or self._is_store:
                later[boot] = flaw
        yield from sorted(later, key=later.__getitem__)

    def _flaw_of(self, boot: int) -> int:
        if self._offers.has_failed(boot):
            return _FAILED
        peer = self._node.roster.by_boot.get(boot)
        if peer is None or peer.state == SUSPECT or self._node.requests.is_shunned(boot):
            return _DOUBTFUL
        return _LAGGING * (not self._is_store and self._offers.window.lags(boot))
