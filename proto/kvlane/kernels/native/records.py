"""The types of records and addresses, for mypy and editors. numba sees dtypes and integers.

This module imports no numba, because commands that compile nothing read records too.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, overload

import numpy as np
from numpy.typing import DTypeLike, NDArray

if TYPE_CHECKING:

    class Address[T](int):
        """The address of a ``T``: of a record, of ``bytes``, or of 64-bit words for ``int``.

        Only mypy knows this class. ``Address(number)`` is ``int(number)``, in kernels too, and an
        offset leads to an address of anything. An address in a peer's memory is a plain ``int``.
        Outside an annotation, as in an alias or a ``cast``, ``"Address[T]"`` needs quotes.
        """

        def __add__(self, offset: int) -> Address[Any]: ...

        @overload
        def __sub__(self, start: Address[Any]) -> int: ...

        @overload
        def __sub__(self, offset: int) -> Any: ...

        def __sub__(self, other: int) -> Any: ...

else:
    Address = int

NULL: Address[Any] = Address(0)

Function = Callable[[Any, Any, Any, Any], int]
"""A function that kernels call by address. Each argument is an integer or an ``Address``."""

_WORD_KINDS = {"int": "i8", "Address": "i8", "float": "f8"}
_OPTIONS = {"BYTES": "itemsize", "ALIGNED": "aligned"}


class Records[T_co](Protocol):
    """A numpy array of records. Python reaches its columns through ``np.asarray``."""

    def __getitem__(self, index: int, /) -> T_co: ...

    def __iter__(self) -> Iterator[T_co]: ...

    def __len__(self) -> int: ...

    def __array__(self) -> NDArray[Any]: ...

    @property
    def strides(self) -> tuple[int, ...]:
        """As numpy's: the bytes from one record to the next."""

    @property
    def ctypes(self) -> Any:
        """As numpy's; its ``data`` is the array's address."""


class _Field(NamedTuple):
    kind: np.dtype[Any]
    offset: int | None


def field(kind: DTypeLike, offset: int | None = None) -> Any:
    """Declare a field that is no 64-bit word, or does not follow the one before it.

    ``length: int = field("u4")`` is narrow, and ``key: Words = field(("i8", 2))`` is an array.
    """
    return _Field(np.dtype(kind), offset)


def _field_of(record: type, name: str, annotation: str) -> _Field:
    assert isinstance(annotation, str), f"{record.__module__} must import __future__.annotations"
    if isinstance(declared := getattr(record, name, None), _Field):
        return declared
    assert name not in vars(record), f"{record.__name__}.{name} is a field; it can have no value"
    kind = _WORD_KINDS.get(annotation.partition("[")[0])
    assert kind is not None, f"{record.__name__}.{name} is no word; declare it with field()"
    return _Field(np.dtype(kind), None)


def dtype_of(record: type) -> np.dtype[np.void]:
    """Return the layout of a class's annotated fields, after those of its base class.

    No padding comes between them. The class may set ``BYTES``, the size of the whole, and
    ``ALIGNED = True``, which rounds that size up and promises that each field is aligned.

    In plain Python, numpy's attributes hide fields of the same name, such as ``size``, ``flags``,
    ``data``, ``base`` and ``nbytes``. A kernel may assign such a field, but must not read it.
    """
    fields: dict[str, tuple[np.dtype[Any], int]] = {}
    end = 0
    for part in reversed(record.__mro__):
        annotations = inspect.get_annotations(part)
        for name, value in vars(part).items():
            is_lost = isinstance(value, _Field) and name not in annotations
            assert not is_lost, f"{part.__name__}.{name} needs an annotation"
        for name, annotation in annotations.items():
            assert name not in fields, f"{part.__name__}.{name} repeats a field of its base class"
            kind, offset = _field_of(part, name, annotation)
            start = end if offset is None else offset
            fields[name], end = (kind, start), start + kind.itemsize
    formats, offsets = zip(*fields.values(), strict=True)
    layout: Any = {"names": list(fields), "formats": formats, "offsets": offsets}
    layout |= {_OPTIONS[name]: getattr(record, name) for name in _OPTIONS if hasattr(record, name)}
    return np.dtype((np.record, layout))  # only such elements have fields as attributes in Python
