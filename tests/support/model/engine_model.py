"""The model test's engine, which is away during an upheaval, and then finds the newest member.

- It drops its blocks if its tenant was cleared just before the upheaval.
- Else it keeps them, and may save them unless a member has lost its files.
"""

from contextlib import closing, contextmanager

from host_driver import AdminClient
from tests.support.engines.relayed_engine import CLEARED, DOUBTFUL, KEPT, RelayedEngine

_TENANT = "engine"


class EngineSteps:
    """The engine of a ``Story``. All members run before and after an upheaval."""

    @contextmanager
    def _engine_away_for(self, upheaval):
        self.counts["engines"] += 1
        is_cleared, agent = self.counts["engines"] % 2 == 0, self._members[0].agent
        with closing(RelayedEngine(agent, names=[_TENANT])) as engine:
            engine.cut_off()
            if is_cleared:
                assert not AdminClient(agent.control).clear(tenant=_TENANT).is_flawed
            yield
            fate = engine.fate_at(self._members[-1].agent)
        if fate == DOUBTFUL and upheaval == "lose_files":
            return
        assert fate == CLEARED or not is_cleared, "an engine misses a clear"
        assert fate == KEPT or is_cleared, "an engine pays for an upheaval without a clear"
