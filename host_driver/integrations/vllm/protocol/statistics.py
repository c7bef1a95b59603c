"""The connector's figures in vLLM's log and among its Prometheus metrics."""

from __future__ import annotations

from typing import Any

from prometheus_client import Counter, Gauge
from vllm.distributed.kv_transfer.kv_connector.v1.metrics import (
    KVConnectorPromMetrics,
    KVConnectorStats,
)

from host_driver.integrations.vllm.protocol.figures import FIGURES, GAUGES


class KvlaneStats(KVConnectorStats):
    """Sums over steps and ranks; ``data`` has them by the names of ``FIGURES`` and ``GAUGES``."""

    data: dict[str, Any]

    def reset(self) -> None:
        """Clear the counts."""
        self.data = {}

    def aggregate(self, other: KVConnectorStats) -> KVConnectorStats:
        """Add the counts of another step or rank."""
        for name, amount in other.data.items():
            self.data[name] = amount + (0 if name in GAUGES else self.data.get(name, 0))
        return self

    def reduce(self) -> dict[str, int | float]:
        """Return the non-zero counts, rounded for the log."""
        return {name: round(amount, 3) for name, amount in self.data.items() if amount}

    def is_empty(self) -> bool:
        """Whether all counts are zero."""
        return not any(self.data.values())


class KvlaneMetrics(KVConnectorPromMetrics):
    """One metric ``vllm:kvlane_...`` for each figure, with vLLM's own labels."""

    def __init__(
        self,
        vllm_config: Any,
        metric_types: dict[Any, Any],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> None:
        super().__init__(vllm_config, metric_types, labelnames, per_engine_labelvalues)
        self._counters = {
            name: metric_types[Counter](
                name=f"vllm:kvlane_{name}", documentation=meaning, labelnames=labelnames
            )
            for name, meaning in FIGURES.items()
        }
        self._gauges = {
            name: metric_types[Gauge](
                name=f"vllm:kvlane_{name}",
                documentation=meaning,
                labelnames=labelnames,
                multiprocess_mode="mostrecent",
            )
            for name, meaning in GAUGES.items()
        }

    def observe(self, transfer_stats_data: dict[str, Any], engine_idx: int = 0) -> None:
        """Add the figures of some steps."""
        labels = self.per_engine_labelvalues[engine_idx]
        for name, amount in transfer_stats_data.items():
            if name in GAUGES:
                self._gauges[name].labels(*labels).set(amount)
            else:
                self._counters[name].labels(*labels).inc(amount)
