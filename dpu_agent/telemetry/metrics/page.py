"""The page of one scrape: the catalogue's metrics with their current values."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
    SummaryMetricFamily,
)

from dpu_agent.base.counters import FigureGroup, Values
from dpu_agent.telemetry.metrics.catalogue import MetricKind, sections_with

_FAMILIES = {
    MetricKind.COUNTER: CounterMetricFamily,
    MetricKind.GAUGE: GaugeMetricFamily,
    MetricKind.HISTOGRAM: HistogramMetricFamily,
    MetricKind.SUMMARY: SummaryMetricFamily,
}


class Page:
    """Collects values by metric name, with labels in the catalogue's order."""

    def __init__(self, features: Iterable[FigureGroup] = ()) -> None:
        catalogue = [metric for section in sections_with(features).values() for metric in section]
        self._labels = {metric.name: metric.labels for metric in catalogue}
        self._families: Mapping[str, Any] = {
            metric.name: _FAMILIES[metric.kind](metric.name, metric.meaning, labels=metric.labels)
            for metric in catalogue
        }

    def add(self, name: str, value: float, *labels: str) -> None:
        """Add a value of a counter or gauge."""
        self._family(name, labels).add_metric(labels, value)

    def add_group(self, group: FigureGroup, values: Values) -> None:
        """Add the declared ones of a source's values."""
        for figure in group.figures:
            name = group.metric_of(figure)
            value = values.get(figure.name, {} if figure.label else figure.default)
            if isinstance(value, Mapping):
                for label, each in value.items():
                    self.add(name, each / figure.per_unit, label)
            elif value is not None:
                self.add(name, value / figure.per_unit)

    def add_histogram(
        self, name: str, buckets: Sequence[tuple[str, int]], total: float, *labels: str
    ) -> None:
        """Add a histogram from its cumulative buckets and its sum."""
        self._family(name, labels).add_metric(labels, buckets, total)

    def add_summary(self, name: str, count: int, total: float, *labels: str) -> None:
        """A summary without quantiles."""
        self._family(name, labels).add_metric(labels, count, total)

    def _family(self, name: str, labels: tuple[str, ...]) -> Any:
        assert len(labels) == len(self._labels[name]), f"{name} has labels {self._labels[name]}"
        return self._families[name]

    def metrics(self) -> Iterable[Metric]:
        """Return all metrics, with or without values."""
        return self._families.values()

    def filled(self) -> Iterable[Metric]:
        """Return the metrics that have values."""
        return [family for family in self._families.values() if family.samples]
