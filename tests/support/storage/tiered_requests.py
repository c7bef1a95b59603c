"""The readers, writers and requests that are pending in the model test of tiered stores."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from dpu_agent.tiers.movers.promotion import Wish
from tests.support.storage.tiered_model import Counts


@dataclass(eq=False)
class Held:
    """A block that a host reads, for as long as it takes."""

    number: int
    version: int
    slot: int
    generation: int


@dataclass(eq=False)
class Writer:
    """A block that a host is writing into memory."""

    number: int
    version: int
    slot: int


@dataclass(eq=False)
class Request:
    """Something that is told once it is done."""

    numbers: list[int]
    before: Counts
    expected: set[int] = field(default_factory=set)
    """Blocks that it concerns, unless something happens to them."""
    told: int = 0
    succeeded: bool = True
    wish: Wish | None = None
    examine: Callable[[Request], None] = lambda _: None
    """The check to run when the request has ended."""

    def tell(self, *_: object) -> None:
        self.told += 1

    def tell_success(self, succeeded: bool) -> None:
        self.told, self.succeeded = self.told + 1, succeeded

    def tell_wish(self, wish: Wish) -> None:
        self.told, self.wish = self.told + 1, wish
