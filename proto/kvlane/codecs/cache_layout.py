"""The layout of a block: where each element of its keys and values lies."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any, NamedTuple

from kvlane.errors import ConfigError
from kvlane.limits import MAX_BLOCK_BYTES

AXES = ("layer", "kv", "head", "token", "element")
ROW_AXES = "token layer kv head element"
"""The order of a conversation's rows, and of the channels in tables."""


class Strides(NamedTuple):
    """The first element of the keys or the values, and the elements between two neighbours."""

    start: int
    layer: int
    head: int
    token: int
    element: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheLayout:
    """The facts about a session's blocks that the steps ``fast`` and ``strong`` need."""

    model: str = ""
    """The model's name or folder; its last part chooses the tables."""
    rotation: str = ""
    """The parameters of the rotary positions, as ``rotation_of`` writes them."""
    layers: int
    heads: int
    head_dim: int
    tokens: int
    first_head: int = 0
    """The number of the block's first KV head in the model."""
    keys: Strides
    values: Strides

    def __post_init__(self) -> None:
        for name in ("model", "rotation"):
            if type(text := getattr(self, name)) is not str or len(text) > _MOST_CHARS:
                raise ConfigError(f"the layout's {name} is unusable; pass a short text")
        if not all(len(each) == len(Strides._fields) for each in (self.keys, self.values)):
            raise ConfigError("the layout's keys or values are no Strides; pass five numbers each")
        sizes = self.layers, self.heads, self.head_dim, self.tokens
        numbers = *sizes, self.first_head, *self.keys, *self.values
        if not all(type(each) is int and 0 <= each < MAX_BLOCK_BYTES for each in numbers):
            raise ConfigError("the layout has a size or stride out of range; pass whole numbers")
        if not 0 < self.block_bytes <= MAX_BLOCK_BYTES or self.head_dim % 2:
            raise ConfigError(
                f"the layout has {self.block_bytes} bytes in heads of {self.head_dim}; pass 1 to "
                f"{MAX_BLOCK_BYTES} bytes, and an even head_dim"
            )
        if not self._fills_block():
            raise ConfigError("the layout's strides overlap or leave gaps; check them")

    @classmethod
    def of_model(cls, config: Any, tokens: int, axes: str = ROW_AXES) -> CacheLayout:
        """Describe contiguous blocks of a transformers model, whose ``axes`` have this order."""
        heads = getattr(config, "num_key_value_heads", None) or config.num_attention_heads
        width = (
            getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
        )
        layout = cls.of_axes(axes, config.num_hidden_layers, heads, width, tokens)
        return replace(layout, model=config.name_or_path, rotation=rotation_of(config))

    @classmethod
    def of_axes(cls, axes: str, layers: int, heads: int, head_dim: int, tokens: int) -> CacheLayout:
        """Describe contiguous blocks, whose ``axes`` have this order."""
        if sorted(order := axes.replace(",", " ").split()) != sorted(AXES):
            raise ConfigError(f"the axes are {axes!r}; list {' '.join(AXES)} in the block's order")
        sizes, step, steps = (
            dict(zip(AXES, (layers, 2, heads, tokens, head_dim), strict=True)),
            1,
            {},
        )
        for axis in reversed(order):
            steps[axis], step = step, step * sizes[axis]
        keys = Strides(0, *(steps[axis] for axis in Strides._fields[1:]))
        return cls.of_numbers((layers, heads, head_dim, tokens, 0, *keys, steps["kv"], *keys[1:]))

    @property
    def channels(self) -> int:
        """The elements of one token."""
        return self.layers * 2 * self.heads * self.head_dim

    @property
    def block_bytes(self) -> int:
        """The size of a block of 16-bit elements."""
        return 2 * self.tokens * self.channels

    @property
    def numbers(self) -> tuple[int, ...]:
        """All but the texts, in the order of ``of_numbers``."""
        sizes = self.layers, self.heads, self.head_dim, self.tokens, self.first_head
        return *sizes, *self.keys, *self.values

    @classmethod
    def of_numbers(cls, numbers: Sequence[int], model: str = "", rotation: str = "") -> CacheLayout:
        """Read ``numbers``, or raise ``ConfigError``."""
        if len(numbers) != NUMBERS:
            raise ConfigError(f"the layout has {len(numbers)} numbers; send {NUMBERS}")
        sizes = dict(zip(_SIZES, numbers, strict=False))
        keys, values = Strides(*numbers[5:10]), Strides(*numbers[10:])
        return cls(model=model, rotation=rotation, keys=keys, values=values, **sizes)

    def _fills_block(self) -> bool:
        """Return whether keys and values together name each element of the block once.

        Each part must be dense once the axis that separates the two is put among its own.
        """
        sizes, apart = (self.layers, self.heads, self.tokens, self.head_dim), self.values[0]
        for part in (self.keys, self.values):
            axes = [(apart, 2), *zip(part[1:], sizes, strict=True)]
            dense = 1
            for stride, size in sorted(axis for axis in axes if axis[1] > 1):
                if stride != dense:
                    return False
                dense *= size
        return self.keys[0] == 0


_SIZES = ("layers", "heads", "head_dim", "tokens", "first_head")
_MOST_CHARS = 4096
NUMBERS = len(_SIZES) + 2 * len(Strides._fields)


def rotation_of(config: Any) -> str:
    """Write a transformers configuration's rotary parameters as JSON; "{}" for none."""
    told = dict(getattr(config, "rope_parameters", None) or {})
    usual = {"rope_type": "default", "type": told.get("rope_type"), "partial_rotary_factor": 1}
    told = {name: value for name, value in told.items() if value not in (None, usual.get(name))}
    plain = {name: float(v) if type(v) is int else v for name, v in told.items()}
    return json.dumps(plain, sort_keys=True, default=str)


def model_name(model: str) -> str:
    """Return the part of a model's name or folder by which tables are chosen."""
    return PurePath(model).name.lower()
