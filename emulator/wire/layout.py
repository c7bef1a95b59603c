"""Fixed-size big-endian structures whose fields declare their own bit or byte ranges."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple, Protocol, get_type_hints

from emulator.wire.errors import WireError, require_bits, require_bytes


class Range(Protocol):
    """The position and encoding of a field."""

    def get(self, data: bytes) -> Any:
        """Read the field."""

    def put(self, data: bytearray, value: Any) -> None:
        """Write the field into zeroed ``data``."""

    def checked(self, value: Any, what: str) -> Any:
        """Return the value as it would be read back; raise ``WireError`` if it does not fit."""


class Bits(NamedTuple):
    """An unsigned number: ``width`` bits, the first of them ``bit`` bits into byte ``byte``."""

    byte: int
    width: int
    bit: int = 0

    @property
    def _end(self) -> int:
        return self.byte + -(-(self.bit + self.width) // 8)

    @property
    def _below(self) -> int:
        """Bits of the last byte that follow the field."""
        return -(self.bit + self.width) % 8

    def get(self, data: bytes) -> int:
        """Read the number."""
        word = int.from_bytes(data[self.byte : self._end], "big")
        return word >> self._below & (1 << self.width) - 1

    def put(self, data: bytearray, value: int) -> None:
        """Write the number, keeping the other fields in the same bytes."""
        place = slice(self.byte, self._end)
        word = int.from_bytes(data[place], "big") | value << self._below
        data[place] = word.to_bytes(self._end - self.byte, "big")

    def checked(self, value: Any, what: str) -> Any:
        """Return the number if it fits the width."""
        require_bits(value, self.width, what)
        return value


def span(place: slice) -> Bits:
    """Return the range of an unsigned number that fills the bytes of ``place``."""
    return Bits(place.start, 8 * (place.stop - place.start))


class Scattered(NamedTuple):
    """An unsigned number whose parts, highest first, lie apart."""

    parts: tuple[Bits, ...]

    def get(self, data: bytes) -> int:
        """Read the parts and join them."""
        value = 0
        for part in self.parts:
            value = value << part.width | part.get(data)
        return value

    def put(self, data: bytearray, value: int) -> None:
        """Write each part to its place."""
        for part in reversed(self.parts):
            part.put(data, value & (1 << part.width) - 1)
            value >>= part.width

    def checked(self, value: Any, what: str) -> Any:
        """Return the number if it fits the total width."""
        require_bits(value, sum(part.width for part in self.parts), what)
        return value


class Octets(NamedTuple):
    """A byte string; shorter values are padded with zeros, since no length is sent."""

    byte: int
    nbytes: int

    def get(self, data: bytes) -> bytes:
        """All bytes of the range."""
        return bytes(data[self.byte : self.byte + self.nbytes])

    def put(self, data: bytearray, value: bytes) -> None:
        """Write the bytes."""
        data[self.byte : self.byte + self.nbytes] = value

    def checked(self, value: Any, what: str) -> Any:
        """The bytes, padded to the full length."""
        if len(value) > self.nbytes:
            raise WireError(f"{what} has room for {self.nbytes} bytes, not {len(value)}")
        return bytes(value).ljust(self.nbytes, b"\0")


class Nested(NamedTuple):
    """A structure inside another."""

    byte: int
    kind: type[Structure]

    def get(self, data: bytes) -> Structure:
        """Parse the inner structure."""
        return self.kind.parse(data[self.byte : self.byte + self.kind.NBYTES])

    def put(self, data: bytearray, value: Structure) -> None:
        """Write the inner structure."""
        data[self.byte : self.byte + self.kind.NBYTES] = value.emit()

    def checked(self, value: Any, what: str) -> Any:  # noqa: ARG002
        """Return the structure, which was checked on construction."""
        return value


class Structure:
    """Base of frozen dataclasses whose fields are all ``Annotated`` with a ``Range``."""

    __slots__ = ()

    NBYTES: ClassVar[int]
    LAYOUT: ClassVar[Mapping[str, Range]] = {}
    NAME: ClassVar[str] = ""
    """The name in error messages, if it is not the class name."""

    def __init_subclass__(cls) -> None:
        if "LAYOUT" not in vars(cls):
            hints = get_type_hints(cls, include_extras=True).items()
            own = {name: t.__metadata__[0] for name, t in hints if hasattr(t, "__metadata__")}
            cls.LAYOUT = {**cls.LAYOUT, **own}

    def __post_init__(self) -> None:
        for name, place in self.LAYOUT.items():
            value = place.checked(getattr(self, name), f"{self.NAME or type(self).__name__} {name}")
            object.__setattr__(self, name, value)

    @classmethod
    def parse[S: Structure](cls: type[S], data: bytes) -> S:
        """Read the structure at the start of ``data``; reserved bits are ignored."""
        require_bytes(data, cls.NBYTES, cls.NAME or cls.__name__)
        return cls(**{name: place.get(data) for name, place in cls.LAYOUT.items()})

    def emit(self) -> bytes:
        """Return exactly ``NBYTES`` bytes, with reserved bits 0."""
        data = bytearray(self.NBYTES)
        for name, place in self.LAYOUT.items():
            place.put(data, getattr(self, name))
        return bytes(data)
