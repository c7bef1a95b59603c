"""Passages of ordinary text: from the user's files, or from this Python's manuals and code."""

from __future__ import annotations

import sysconfig
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from importlib.metadata import distributions
from itertools import zip_longest
from pathlib import Path
from pydoc_data.topics import topics

from kvlane.base.text.saved_files import UnreadableFileError, open_text
from kvlane.errors import ConfigError
from kvlane.limits import MAX_PASSAGE_FILES, MAX_PASSAGES_CHARS

_CHARS_OF_A_TOKEN = 6
"""A passage has so many characters for each token, which is enough for nearly all text."""


def digest_of(passage: str) -> str:
    """Return the short name by which tables note a passage."""
    return blake2b(passage[:256].encode(errors="replace"), digest_size=4).hexdigest()


def passages_of(paths: Sequence[Path], tokens: int) -> Iterator[str]:
    """Yield different passages for contexts of so many tokens, taking the sources in turn."""
    chars, seen = _CHARS_OF_A_TOKEN * tokens, set()
    for passage in _of_files(paths, chars) if paths else _of_python(chars):
        if (digest := digest_of(passage)) not in seen:
            seen.add(digest)
            yield passage


def _of_python(chars: int) -> Iterator[str]:
    """Yield the beginnings of the language's reference, of packages' READMEs, and of modules."""
    modules = Path(sysconfig.get_path("stdlib")).glob("*.py")
    kinds = (
        list(topics.values()),
        [each.metadata.json.get("description", "") for each in distributions()],
        [path.read_text(errors="replace") for path in modules],
    )
    shuffled = (
        sorted((str(e) for e in texts if len(e) >= chars), key=digest_of) for texts in kinds
    )
    return (text[:chars] for texts in zip_longest(*shuffled) for text in texts if text)


def _of_files(paths: Sequence[Path], chars: int) -> Iterator[str]:
    """Yield the first passage of each file, then the second of each, and so on."""
    files = [each for path in paths for each in _files_in(path)]
    if len(files) > MAX_PASSAGE_FILES:
        raise ConfigError(f"--text names {len(files)} files; name {MAX_PASSAGE_FILES} at most")
    skipped = 0
    while files and skipped + chars <= MAX_PASSAGES_CHARS:
        longer = []
        for path in files:
            if len(passage := _read(path, skipped, chars)) == chars:
                longer.append(path)
            if passage:
                yield passage
        files, skipped = longer, skipped + chars


def _files_in(path: Path) -> list[Path]:
    if not path.is_dir():
        if not path.is_file():
            raise ConfigError(f"{path} is no file or folder; name text files with --text")
        return [path]
    shown = (e for e in path.rglob("*") if "/." not in f"/{e.relative_to(path)}")
    return sorted(each for each in shown if each.is_file())


def _read(path: Path, skipped: int, chars: int) -> str:
    try:
        with open_text(path) as text:
            passage = text.read(skipped + chars)[skipped:]
    except UnreadableFileError as error:
        raise ConfigError(f"{path}: {error}") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read ({error.strerror}); check it") from None
    if "\0" in passage:
        raise ConfigError(f"{path} is no text in UTF-8; convert it, or leave it out")
    return passage
