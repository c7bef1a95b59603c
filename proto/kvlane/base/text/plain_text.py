"""Escapes names and paths from users, so that they are safe to print."""

from __future__ import annotations


def plain_text(text: str, encoding: str = "utf-8") -> str:
    """Replace control characters, direction marks and characters that ``encoding`` lacks with
    Python escapes, such as ``\\x1b`` or ``\\u202e``."""
    printable = "".join(char if char.isprintable() else ascii(char)[1:-1] for char in text)
    return printable.encode(encoding, "backslashreplace").decode(encoding)
