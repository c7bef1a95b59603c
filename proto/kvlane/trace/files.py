"""Finds the files of a trace, and recognises those that are no text."""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from itertools import islice
from pathlib import Path
from typing import IO

from kvlane.base.text.saved_files import STANDARD_INPUT, UnreadableFileError, title_of
from kvlane.errors import TraceFormatError

MAX_TRACE_FILES = 100_000
_SUFFIXES = (".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".gz", ".zst", ".xz", ".bz2")
_BINARY_TABLES = {b"PAR1": ("Parquet", "parquet"), b"ARROW1": ("Arrow", "feather")}
"""Each format's first bytes, its name, and that of its reader in pandas."""


def trace_files(paths: Iterable[Path]) -> list[Path]:
    """Replace each folder by its traces. A file that is named twice counts once."""
    files: dict[str, Path] = {}
    for path in paths:
        for file in _traces_in(path) if path != STANDARD_INPUT and path.is_dir() else [path]:
            files.setdefault(os.path.realpath(file), file)
        if len(files) > MAX_TRACE_FILES:
            raise TraceFormatError(
                f"{path}: the trace has more than {MAX_TRACE_FILES:,} files; name fewer"
            )
    return list(files.values())


def _traces_in(folder: Path) -> list[Path]:
    suffixes = (*_SUFFIXES, ".parquet")  # a folder of these must get the message for one
    named = (each for each in folder.glob("[!.]*") if each.suffix.lower() in suffixes)
    if found := sorted(islice((each for each in named if not each.is_dir()), MAX_TRACE_FILES + 1)):
        return found
    raise TraceFormatError(
        f"{folder}: no file in this folder ends in {', '.join(_SUFFIXES)}; name the files, or "
        f"the folder that has them"
    )


def traces_title(paths: Sequence[Path]) -> str:
    """The title of some files or folders in reports."""
    return title_of(paths[0]) + (f" and {len(paths) - 1:,} more" if paths[1:] else "")


def refuse_binary_table(text: IO[str]) -> None:
    """Raise ``UnreadableFileError`` if an unread file has a binary format of tables."""
    peek = getattr(getattr(text, "buffer", None), "peek", bytes)
    for start, (name, reader) in _BINARY_TABLES.items():
        if peek(len(start)).startswith(start):
            raise UnreadableFileError(
                f"this is a file in the {name} format, which kvlane does not read; convert it: "
                f'pandas.read_{reader}(FILE).to_json("trace.jsonl", orient="records", lines=True)'
            )
