"""The connector's counters and gauges."""

from __future__ import annotations

import threading

FIGURES = {
    "asked_blocks": "Blocks of admitted prompts beyond the hit in vLLM's own cache.",
    "found_blocks": "Those of them that the agent said it had.",
    "lacked_blocks": "Blocks that ranks lacked. The hit rate is loaded_blocks divided by this.",
    "loads": "Requests for which blocks were loaded.",
    "loaded_blocks": "Blocks that were loaded.",
    "loaded_bytes": "Bytes that were loaded.",
    "missing_blocks": "Blocks that were promised and did not come; the engine computed them.",
    "load_seconds": "Time that loads took.",
    "saves": "Runs of blocks that were to be saved.",
    "saved_blocks": "Blocks that the agent has because of this engine, or had already.",
    "saved_bytes": "Bytes of those blocks.",
    "dropped_blocks": "Blocks that were not saved: too late, or refused.",
    "nonfinite_blocks": "Dropped blocks with NaN or infinity, and their requests' later ones.",
    "declined_hits": "Hits that were computed wholly or in part, because that was faster.",
    "declined_tokens": "The computed tokens of those hits.",
}
"""Each counter's name and help text."""
GAUGES = {
    "load_bytes_per_second": "Recent rate at which one rank loads.",
    "prefill_tokens_per_second": "Recent rate at which the engine computes prompts.",
    "saved_seconds": (
        "Time to compute all loaded tokens at that rate, less the time of the loads. Until that "
        "rate is known, a low estimate from shorter steps."
    ),
}
"""Each gauge's name and help text."""


class Figures:
    """Counters that several threads add to."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sums: dict[str, float] = {}
        self._loading: dict[str, float] = {"loaded_bytes": 0, "load_seconds": 0}

    def add(self, **amounts: float) -> None:
        """Add to counters of ``FIGURES``."""
        with self._lock:
            for name, amount in amounts.items():
                self._sums[name] = self._sums.get(name, 0) + amount
                if name in self._loading:
                    self._loading[name] += amount

    def take(self) -> dict[str, float]:
        """Return and reset the counts."""
        with self._lock:
            sums, self._sums = self._sums, {}
        return sums

    def take_loading(self) -> tuple[float, float]:
        """Return the bytes and the seconds of loading since the last call."""
        with self._lock:
            sums, self._loading = self._loading, dict.fromkeys(self._loading, 0)
        return sums["loaded_bytes"], sums["load_seconds"]
