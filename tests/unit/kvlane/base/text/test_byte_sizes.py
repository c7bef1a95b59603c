"""Sizes: every clear spelling is read, every other one is refused with the reason."""

from __future__ import annotations

import pytest

from kvlane.base.text.byte_sizes import format_bytes, parse_bytes
from kvlane.errors import ConfigError


@pytest.mark.parametrize(
    ("size", "nbytes"),
    [
        (0, 0),
        (4096, 4096),
        (4096.0, 4096),
        ("4096", 4096),
        ("10B", 10),
        ("10 bytes", 10),
        ("64 KiB", 65536),
        ("64\u00a0KiB", 65536),
        ("1kB", 1000),
        ("3MiB", 3 << 20),
        ("3MB", 3_000_000),
        ("1GiB", 1 << 30),
        ("1gib", 1 << 30),
        ("64Gi", 64 << 30),
        ("1GB", 10**9),
        ("64gb", 64 * 10**9),
        ("64G", 64 * 10**9),
        ("64 g", 64 * 10**9),
        ("2TiB", 2 << 40),
        ("2TB", 2 * 10**12),
        ("0.5TiB", 1 << 39),
        ("0,5TiB", 1 << 39),
        ("0.57GB", 570_000_000),
        ("1,000,000 B", 10**6),
        ("1PiB", 1 << 50),
    ],
)
def test_byte_sizes(size: object, nbytes: int) -> None:
    found = parse_bytes(size)
    assert (found, type(found)) == (nbytes, int)


@pytest.mark.parametrize(
    "size", [-1, True, 1.5, None, "", "GiB", "-1", "1.5", "0.1B", "1iB", "1 XB", "٣MB", "9" * 5000]
)
def test_what_is_no_byte_size_is_refused(size: object) -> None:
    with pytest.raises(ConfigError, match=r"is not a size; write .*GiB.*GB"):
        parse_bytes(size)


@pytest.mark.parametrize(
    ("size", "reason"),
    [
        ("1Gb", "Gb means bits; write GB for bytes"),
        ("2.000", "ambiguous: 2000 or 2"),
        ("1e999GB", "is not a size"),
        ("1Mib", "Mib means bits"),
        ("1,500GB", "ambiguous: 1500 or 1.500"),
    ],
)
def test_what_may_mean_two_sizes_is_refused_with_the_reason(size: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        parse_bytes(size)


@pytest.mark.parametrize("size", [0, 1000, 1024, 5 << 20, 3 << 30, 1 << 40, 1 << 50, (1 << 30) + 1])
def test_sizes_are_written_so_that_they_are_read_again(size: int) -> None:
    assert parse_bytes(format_bytes(size)) == size
