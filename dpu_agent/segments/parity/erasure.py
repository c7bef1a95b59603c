"""The arithmetic of parity: RAID 6's P and Q over the polynomial 0x11d, computed by ISA-L.

A *column* is a run of bytes of one directory. The first columns are data, and the last parity.
"""

from __future__ import annotations

import ctypes
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import cache, lru_cache, reduce
from itertools import combinations, islice, product
from operator import xor

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import ConfigError
from kvlane.kernels.native.symbols import ISAL, library_of

Columns = NDArray[np.uint8]
"""The first axis counts the columns; the bytes of each are adjacent."""
_TABLE_BYTES = 32
_KNOWN_DATA, _KNOWN_PARITY = (0x01, 0x80, 0xC3, 0xFF), (0xBD, 0x9C)
_MOST_VOTING_ROWS, _MOST_GUESSES, _MOST_GUESSED_BYTES = 256, 4096, 4 << 30


@cache
def isal() -> ctypes.CDLL:
    """Load the ISA-L of the pyeclib wheel. The wheel does not promise it, so it is checked."""
    number, address = ctypes.c_int, ctypes.c_void_p
    try:
        library = library_of(ISAL)
        library.gf_gen_rs_matrix.argtypes = address, number, number
        library.gf_invert_matrix.argtypes = address, address, number
        library.gf_mul.argtypes, library.gf_mul.restype = (ctypes.c_uint8,) * 2, ctypes.c_uint8
        library.ec_init_tables.argtypes = number, number, address, address
        library.ec_encode_data.argtypes = number, number, number, address, address, address
    except (ImportError, OSError, AttributeError) as error:
        raise ConfigError(f"ISA-L is unusable ({error}); install the wheel of pyeclib") from error
    known = np.repeat(np.array([*_KNOWN_DATA, *_KNOWN_PARITY], np.uint8)[:, None], 4096, axis=1)
    code, columns = StripeCode(len(_KNOWN_DATA), len(_KNOWN_PARITY), library), known.copy()
    for lost in ((4, 5), (0, 2)):
        columns[list(lost)] = 0
        code.derive(columns, [each for each in range(len(known)) if each not in lost], lost)
        if (columns != known).any():
            raise ConfigError("ISA-L computes wrong parity; install another release of pyeclib")
    return library


class StripeCode:
    """Any ``data`` columns determine all others. Any thread may call; the GIL is released."""

    def __init__(self, data: int, parity: int, library: ctypes.CDLL | None = None) -> None:
        """Raise ``ConfigError`` without a sound ISA-L."""
        self.data, self.width, self._isal = data, data + parity, library or isal()
        self._matrix = np.zeros((self.width, data), np.uint8)
        self._isal.gf_gen_rs_matrix(self._matrix.ctypes.data, self.width, data)
        self.tables, self._arguments = cache(self._tables), lru_cache(1024)(self._arguments_for)
        self._encoded = tuple(range(data)), tuple(range(data, self.width))

    def encode(self, columns: Columns) -> None:
        """Compute the parity columns."""
        self.derive(columns, *self._encoded)

    def derive(self, columns: Columns, sources: Sequence[int], wanted: Sequence[int]) -> None:
        """Compute the ``wanted`` columns from exactly ``data`` others."""
        if wanted:
            place = columns.ctypes.data, columns.strides[0], tuple(sources), tuple(wanted)
            self._isal.ec_encode_data(columns.size // self.width, *self._arguments(*place))

    def _arguments_for(
        self, first: int, step: int, sources: tuple[int, ...], wanted: tuple[int, ...]
    ) -> tuple[object, ...]:
        """Buffers are used again and again, so their lists of addresses are worth keeping."""
        both = (
            (ctypes.c_void_p * len(s))(*[first + step * c for c in s]) for s in (sources, wanted)
        )
        return self.data, len(wanted), self.tables(sources, wanted), *both

    def _tables(self, sources: tuple[int, ...], wanted: tuple[int, ...]) -> bytes:
        given, inverse = self._matrix[list(sources)], np.zeros((self.data,) * 2, np.uint8)
        is_singular = self._isal.gf_invert_matrix(given.ctypes.data, inverse.ctypes.data, self.data)
        assert not is_singular, "with up to two parities, any choice of columns has an inverse"
        factors = bytes(
            reduce(xor, map(self._isal.gf_mul, row, column))
            for row in self._matrix[list(wanted)].tolist()
            for column in inverse.T.tolist()
        )
        tables = ctypes.create_string_buffer(_TABLE_BYTES * len(factors))
        self._isal.ec_init_tables(self.data, len(wanted), factors, tables)
        return tables.raw

    def guesses(self, stored: Columns, present: Sequence[int]) -> Iterator[Columns]:
        """Yield the data that damaged columns of rows of pages may stand for, likely ones first.

        A checksum does not name the bad column, so each choice of columns is left out in turn:
        first the same in all rows, and then row by row.
        """

        def without(rows: Columns, left_out: Sequence[int]) -> Columns:
            rows, sources = rows.copy(), [c for c in present if c not in left_out][: self.data]
            self.derive(rows, sources, [c for c in range(self.width) if c not in sources])
            return rows

        guess = without(stored, ())
        torn = np.flatnonzero((guess != stored)[list(present)].any(axis=(0, 2)))
        yield (guess := guess[: self.data])
        if not len(torn):
            return
        votes = [Counter[bytes]() for _ in range(len(torn) * (len(torn) <= _MOST_VOTING_ROWS))]
        for left_out in combinations(present, len(present) - self.data):
            guess[:, torn] = without(stored[:, torn], left_out)[: self.data]
            yield guess
            for row, voted in zip(torn, votes, strict=False):
                voted[guess[:, row].tobytes()] += 1
        # With two parities, all choices that leave out a row's only bad column agree.
        agreed = [[data for data, n in each.items() if n > 1] or list(each) for each in votes]
        most = min(_MOST_GUESSES, 1 + _MOST_GUESSED_BYTES // guess.size)
        for chosen in islice(product(*agreed), most):
            for row, data in zip(torn, chosen, strict=False):
                guess[:, row] = np.frombuffer(data, np.uint8).reshape(self.data, -1)
            yield guess
