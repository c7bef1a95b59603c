"""Splits a trace file into records, from JSON lines, other JSON, or a table such as CSV."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Iterator
from itertools import chain
from typing import IO, Any

from kvlane.base.text.saved_files import NOT_UTF_8, RecordLines
from kvlane.errors import TraceFormatError
from kvlane.limits import MAX_RECORD_CHARS
from kvlane.trace.shapes import BLOCKS, canonical_names, foreign_format

EXAMPLE = '{"timestamp": 0, "input_length": 900, "output_length": 80, "hash_ids": [0, 1]}'

Row = tuple[int, dict[str, Any]]
"""The number of the line on which a record begins, and its fields."""

_SPACE = re.compile(r"[\s,\ufeff]*")
_MARKUP = frozenset('{}"')
_JSON_START = re.compile(r'\{|\[[\s\d,\[\]]*(?:[{"]|$)')
_LOG_LINE = re.compile(r'(?:[^{\["]|\[\w)[^{"]*\{\s*"')
_MOST_TITLE_LINES = 20
_DELIMITERS = ("\t", ";", "|", ",")
_DECODER = json.JSONDecoder()


def read_rows(lines: IO[str], name: str) -> Iterator[Row]:
    """Yield the records in file order, streaming if each has its own line.

    ``TraceFormatError`` names the file and the line that cannot be read.
    """
    csv.field_size_limit(MAX_RECORD_CHARS)  # a table has whole prompts in one cell
    limited = RecordLines(lines)
    for row in _rows(limited, name):
        limited.end_record()
        yield row


def _rows(lines: RecordLines, name: str) -> Iterator[Row]:
    titles: list[str] = []
    for number, line in enumerate(lines, start=1):
        text = line.strip("\ufeff \t\r\n")
        if not text:
            continue
        if "\0" in text:  # UTF-16 without a byte order mark, or an archive
            raise TraceFormatError(f"{name}:{number}: {NOT_UTF_8}")
        if _LOG_LINE.match(text) and not _foreign_table(titles):
            raise TraceFormatError(
                f"{name}:{number}: not JSON but a log with JSON in its lines; cut that out: "
                f"grep -o '{{.*}}' FILE | kvlane ... -"
            )
        if _JSON_START.match(text):
            # A title line with JSON markup may be a broken record, which must not be skipped.
            if _MARKUP & set("".join(titles)):
                break
            yield from _json_rows(line, number, lines, name)
            return
        for delimiter, columns in _as_columns(text):
            if BLOCKS in canonical_names(columns):
                yield from _table_rows(line, number, lines, delimiter, name)
                return
        titles.append(text)
        if len(titles) > _MOST_TITLE_LINES:
            break
    if foreign := _foreign_table(titles):
        raise TraceFormatError(f"{name}: {foreign}")
    if titles:
        raise TraceFormatError(
            f"{name}:1: not JSON, nor a table with a column hash_ids; a line looks like {EXAMPLE}"
        )


def _json_rows(first: str, number: int, lines: RecordLines, name: str) -> Iterator[Row]:
    """Yield JSON records. Anything but one object per line is read into memory at once."""
    for at, line in enumerate(chain([first], lines), start=number):
        try:
            record = json.loads(line)
        except (ValueError, RecursionError):
            record = None
        if isinstance(record, dict):
            yield at, record
        elif at == number:
            yield from _objects(first + lines.rest(), number, name)
            return
        elif not line.isspace():
            yield from _objects(line, at, name)


def _objects(text: str, line: int, name: str) -> Iterator[Row]:
    """Yield the JSON objects in a text; spaces, commas and array brackets may surround them."""
    text = text.rstrip()
    at, counted, depth = 0, 0, 0
    while True:
        at = _SPACE.match(text, at).end()  # type: ignore[union-attr]
        line += text.count("\n", counted, at)
        counted = at
        if at == len(text):
            break
        if text[at] == "[":
            depth, at = depth + 1, at + 1
        elif text[at] == "]" and depth:
            depth, at = depth - 1, at + 1
        elif text[at] == "{":
            record, end = _decoded(text, at, line, name)
            yield line, record
            at = end
        else:
            raise TraceFormatError(f"{name}:{line}: {_not_an_object(text[at:])}")
    if depth:
        raise TraceFormatError(
            f"{name}:{line}: not JSON: the array has no end; is the file cut off?"
        )


def _not_an_object(text: str) -> str:
    try:
        _DECODER.raw_decode(text)
    except (ValueError, RecursionError) as error:
        return f"not JSON ({error}); a line looks like {EXAMPLE}"
    return f"not a JSON object; a line looks like {EXAMPLE}"


def _decoded(text: str, at: int, line: int, name: str) -> tuple[dict[str, Any], int]:
    try:
        record, end = _DECODER.raw_decode(text, at)
    except json.JSONDecodeError as error:
        place = f"{name}:{line + text.count(chr(10), at, error.pos)}"
        if text.startswith("{'", at):
            what = "not JSON but Python's own form; write it with json.dumps"
        elif "}" not in text[error.pos :]:
            what = "not JSON: the object has no end; is it cut off?"
        else:
            what = f"not JSON at column {error.colno} ({error.msg})"
        raise TraceFormatError(f"{place}: {what}") from error
    except (ValueError, RecursionError) as error:
        raise TraceFormatError(f"{name}:{line}: not JSON ({error})") from error
    return record, end


def _as_columns(line: str) -> Iterator[tuple[str, list[str]]]:
    """Yield each delimiter with the columns into which it splits the line."""
    for delimiter in _DELIMITERS:
        yield delimiter, next(csv.reader([line], delimiter=delimiter))


def _foreign_table(lines: list[str]) -> str:
    """Return the error for a known table format without block ids; otherwise empty."""
    formats = (foreign_format(columns) for line in lines for _, columns in _as_columns(line))
    return next(filter(None, formats), "")


def _table_rows(
    heading: str, number: int, lines: RecordLines, delimiter: str, name: str
) -> Iterator[Row]:
    """Records from a table; its cells are texts, and empty ones are left out."""
    reader = csv.reader(chain([heading], lines), delimiter=delimiter, skipinitialspace=True)
    try:
        columns = [column.strip("\ufeff ") for column in next(reader)]
        for cells in reader:
            if [cell.strip("\ufeff ") for cell in cells] == columns:
                continue  # the heading of the next joined table
            if any(cell.strip() for cell in cells[len(columns) :]):
                raise TraceFormatError(
                    f"{name}:{number + reader.line_num - 1}: {len(cells)} cells under "
                    f"{len(columns)} columns; put a cell with {delimiter!r} in it in double quotes"
                )
            record = {
                column: cell.strip()
                for column, cell in zip(columns, cells, strict=False)
                if cell.strip()
            }
            if record:
                yield number + reader.line_num - 1, record
    except csv.Error as error:
        place = f"{name}:{number + reader.line_num - 1}"
        raise TraceFormatError(f"{place}: not a row of the table ({error})") from error
