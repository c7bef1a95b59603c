"""The declaration of a counter or gauge, from which status, metrics and their reference follow."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

Values = Mapping[str, float | Mapping[str, float]]
"""The present values by name. A figure with a label has one value for each of the label's."""


@dataclass(frozen=True)
class Figure:
    """A number that the agent reports. Its name says the unit."""

    name: str
    """The name in the status."""
    meaning: str
    metric: str = ""
    """By default the group's prefix and the name, and for a counter ``_total`` too."""
    is_trouble: bool = False
    """Whether ``kvlane status`` lists it under trouble when it is above 0."""
    default: float | None = 0
    """The metric's value while the source reports none; None leaves the metric out."""
    per_unit: int = 1
    """The counts that make one unit of the metric, such as microseconds a second."""
    label: str = ""
    only_rises: ClassVar[bool] = False


class Gauge(Figure):
    """A figure that rises and falls."""


class Count(Figure):
    """A counter, which only rises while the agent runs."""

    only_rises = True


class FigureGroup:
    """The figures of one source, under one heading of the reference."""

    def __init__(self, heading: str, prefix: str, *figures: Figure) -> None:
        self.heading, self._prefix, self.figures = heading, prefix, figures

    def metric_of(self, figure: Figure) -> str:
        """Return the name of a figure's metric."""
        name = figure.metric or self._prefix + figure.name
        return name.removesuffix("_total") + "_total" if figure.only_rises else name

    def zeros(self) -> dict[str, int]:
        """Return 0 for each figure without a label."""
        return {figure.name: 0 for figure in self.figures if not figure.label}

    def troubles(self) -> list[str]:
        """Name the figures that count errors."""
        return [figure.name for figure in self.figures if figure.is_trouble]
