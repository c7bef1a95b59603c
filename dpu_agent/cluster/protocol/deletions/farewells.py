"""The runs that an operator has forgotten. A run is one start of a member, with a boot number.

A **farewell** tells that no more deletions are noted for a member's files. It may come again and
again, and must fence those files only once.

Invariants:
- A run that has returned from a farewell was given up.
- At most ``_KEPT_FORGOTTEN_RUNS`` forgotten runs are kept.
"""

from __future__ import annotations

from collections.abc import Iterable
from copy import copy

from dpu_agent.cluster.protocol.membership.roster import FAREWELL_INCARNATIONS
from kvlane.cluster.v1.gossip_pb2 import ForgottenRun, Journal

_KEPT_RUNS = 16
_KEPT_FORGOTTEN_RUNS = 256


class Farewells:
    """The last runs on this member's files, and the forgotten runs of all members."""

    def __init__(self, boot: int, state: Journal) -> None:
        self.boot = boot
        self.runs = list(state.runs)
        """The runs that others have met, since an operator has admitted these files."""
        self.given_up = list(state.given_up_runs)
        """The runs for which these files have been fenced."""
        self.returned = dict(state.returned_runs)
        """Those that have gone on running, each with the incarnation of its farewell."""
        self.forgotten: dict[int, ForgottenRun] = {}
        self._has_met_others = False

    def _assert_invariants(self) -> None:
        assert self.returned.keys() <= {*self.given_up}
        assert len(self.forgotten) <= _KEPT_FORGOTTEN_RUNS

    def note_meeting(self) -> None:
        """Note that others know this run."""
        if not self._has_met_others:
            self._has_met_others = True
            self.runs = [*self.runs, self.boot][-_KEPT_RUNS:]

    def is_new(self, boot: int, incarnation: int) -> bool:
        """Return whether a farewell gives up a run on these files, and has not fenced them yet."""
        if boot in self.returned:
            return incarnation >= self.returned[boot] + FAREWELL_INCARNATIONS
        return boot in self.runs

    def give_up(self, boot: int) -> None:
        """Note that these files are fenced for a run."""
        self.runs = [each for each in self.runs if each != boot]
        self.given_up = [*dict.fromkeys([*self.given_up, boot])][-_KEPT_RUNS:]
        others = {*self.given_up} - {boot}
        self.returned = {run: at for run, at in self.returned.items() if run in others}
        self._assert_invariants()

    def note_return(self, incarnation: int) -> None:
        """Note that this run goes on after its farewell."""
        self.returned[self.boot] = incarnation
        self._assert_invariants()

    def drop_earlier_runs(self) -> None:
        """Ignore the farewells of earlier runs from now on."""
        self.runs = [each for each in self.runs if each == self.boot]

    def note_forgotten(self, runs: Iterable[ForgottenRun]) -> list[int]:
        """Add runs; return the identities of the oldest ones, which make room for them."""
        kept = self.forgotten
        for run in runs:
            own = kept.get(run.boot)
            if own is None or own.incarnation < run.incarnation:
                kept[run.boot] = copy(run)  # it must not keep its packet
            elif own.incarnation == run.incarnation:
                own.clock_ms = min(own.clock_ms, run.clock_ms)
        dropped = []
        while len(kept) > _KEPT_FORGOTTEN_RUNS:
            dropped.append(kept.pop(min(kept, key=lambda boot: kept[boot].clock_ms)).identity)
        self._assert_invariants()
        return dropped
