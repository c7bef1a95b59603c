"""Settings as frozen, documented dataclasses, read strictly from YAML.

``setting`` declares a field with its default, description, unit and range. A section is a nested
dataclass, described by its docstring. A mapping of dataclasses accepts any names. ``load_file`` and
``load_mapping`` take dotted names, and reject unknown ones; ``render`` writes settings as YAML with
their documentation.
"""

from __future__ import annotations

import dataclasses
import difflib
import math
import re
import textwrap
from collections.abc import Callable, Collection, Container, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial, reduce
from pathlib import Path
from typing import Any, cast, get_args, get_origin, get_type_hints

import yaml

from kvlane.base.settings.removed import REMOVED_SETTINGS
from kvlane.base.text.byte_sizes import format_bytes, parse_bytes
from kvlane.base.text.listed_values import joined
from kvlane.base.text.saved_files import UnreadableFileError, read_text
from kvlane.base.text.shown_values import shown
from kvlane.base.text.written_numbers import read_number
from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import ConfigError

__all__ = [
    "BYTES",
    "Setting",
    "load_file",
    "load_mapping",
    "load_text",
    "parse_bytes",
    "parse_endpoint",
    "render",
    "setting",
]


BYTES = "bytes"
"""The unit that makes a field a byte size: YAML may say ``1GiB`` for it."""

_METADATA_KEY = "kvlane.setting"
_COMMENT_COLUMNS = 88
_KINDS: dict[type, str] = {
    str: "text",
    int: "a whole number",
    float: "a number",
    bool: "true or false",
    list: "a list",
    dict: "a mapping",
    type(None): "empty",
}
_EXACT_IN_A_FLOAT = 1 << 53
_TRUTHS: Mapping[str, bool] = yaml.SafeLoader.bool_values
"""Unquoted words that YAML reads as true or false."""
_hints: Callable[[Any], Mapping[str, Any]] = cache(get_type_hints)


@dataclass(frozen=True, slots=True)
class Setting:
    """A field's description and limits, kept in the field's metadata."""

    doc: str
    unit: str
    rule: str
    minimum: float | None
    maximum: float | None
    choices: Collection[str] | None
    check: Callable[[str], object] | None
    words: Mapping[str, int]
    separator: str = ""

    @staticmethod
    def of(field: dataclasses.Field[Any]) -> Setting:
        """Return the description of a field that was declared with ``setting``."""
        return cast(Setting, field.metadata[_METADATA_KEY])

    def facts(self, default: object) -> str:
        """One line about unit, range, choices and default."""
        facts = [f"Unit: {self.unit}."] if self.unit else []
        if self.minimum is not None or self.maximum is not None:
            facts.append(f"Range: {self.range_text()}.")
        if self.choices is not None:
            facts.append(f"One of: {', '.join(sorted(self.choices))}.")
        if separator := "," if isinstance(default, tuple) else self.separator:
            facts.append(f"Takes a list, or a text with {separator!r} between the values.")
        facts += [f"{word} is {number}." for word, number in self.words.items()]
        facts.append(f"Default: {_plain(default, self.unit) or 'empty'}.")
        return " ".join(facts)

    def range_text(self) -> str:
        """``at least 1``, ``at most 9`` or ``1 to 9``, in the field's unit."""
        low, high = _plain(self.minimum, self.unit), _plain(self.maximum, self.unit)
        if self.maximum is None:
            return f"at least {low}"
        return f"at most {high}" if self.minimum is None else f"{low} to {high}"

    def admits(self, value: float) -> bool:
        """Whether a number is inside the range."""
        return (self.minimum is None or value >= self.minimum) and (
            self.maximum is None or value <= self.maximum
        )


class ReadOnlyMapping(Mapping[str, Any]):
    """An immutable copy of a mapping that, unlike ``MappingProxyType``, can be pickled."""

    def __init__(self, items: Mapping[str, Any]) -> None:
        self._items = dict(items)

    def __getitem__(self, name: str) -> Any:
        return self._items[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._items)

    def __len__(self) -> int:
        return len(self._items)

    def __or__(self, other: Mapping[str, Any]) -> dict[str, Any]:
        return {**self, **other}

    def __repr__(self) -> str:
        return repr(self._items)


def declaration(section: Any, name: str) -> dataclasses.Field[Any]:
    """Return the field ``name`` of a dataclass of settings."""
    return {field.name: field for field in dataclasses.fields(section)}[name]


def setting[T](  # noqa: PLR0913 - all but two are optional keywords
    default: T,
    doc: str,
    *,
    unit: str = "",
    rule: str = "",
    minimum: float | None = None,
    maximum: float | None = None,
    choices: Collection[str] | None = None,
    check: Callable[[str], object] | None = None,
    words: Mapping[str, int] | None = None,
    separator: str = "",
) -> T:
    """Declare a documented field of a configuration dataclass.

    Args:
        default: The default value. Each instance gets a read-only copy of a mapping.
        doc: Description of the field.
        unit: Unit of a number; ``BYTES`` lets YAML say ``1GiB``.
        rule: Rule of thumb for choosing a value.
        minimum: Least number allowed.
        maximum: Greatest number allowed.
        choices: The texts allowed.
        check: Called with a text, raises ``ConfigError`` when it cannot be used.
        words: Words that may stand for some numbers, such as ``auto``.
        separator: Stands between the values of a text that has several; YAML may give a list.
    """
    about = Setting(doc, unit, rule, minimum, maximum, choices, check, words or {}, separator)
    metadata = {_METADATA_KEY: about}
    if isinstance(default, Mapping):
        make = partial(ReadOnlyMapping, default)
        return cast(T, dataclasses.field(default_factory=make, metadata=metadata))
    return dataclasses.field(default=default, metadata=metadata)


def parse_endpoint(endpoint: str) -> tuple[str, int]:
    """Host and port of ``host:port`` or ``[ipv6]:port``; port 0 lets the system choose one."""
    found = re.fullmatch(r"(?:\[([^\[\]\s]+)\]|([^\[\]:\s]+)):([0-9]{1,5})", endpoint)
    if found is None or int(found[3]) > 65535:
        raise ConfigError(
            f"{endpoint!r} is not an endpoint; write host:port or [ipv6]:port with a port of "
            f"0 to 65535, such as 127.0.0.1:50057"
        )
    return found[1] or found[2], int(found[3])


def load_file[T](cls: type[T], path: str | Path, option: str = "--config") -> T:
    """Load ``cls`` from a YAML file, or raise ``ConfigError``.

    The file may be compressed, or ``-`` for standard input. ``option`` is the flag that named the
    file, for error messages.
    """
    return load_mapping(cls, read_mapping(path, option), str(path))


def read_mapping(path: str | Path, option: str = "--config") -> dict[str, Any]:
    """Read a file as ``load_file`` does, without checking its settings."""
    try:
        text = read_text(Path(path))
    except FileNotFoundError as error:
        raise ConfigError(f"{path}: file not found; omit {option} to run with defaults") from error
    except UnreadableFileError as error:
        raise ConfigError(f"{path}: {error}") from error
    except OSError as error:
        raise ConfigError(
            f"{path}: cannot be read ({error.strerror}); it must be a file that this user may read"
        ) from error
    return parse_mapping(text, str(path))


def load_text[T](cls: type[T], text: str, where: str) -> T:
    """Load ``cls`` from a YAML document; ``where`` names the document in errors."""
    return load_mapping(cls, parse_mapping(text, where), where)


def parse_mapping(text: str, where: str) -> dict[str, Any]:
    """Parse a YAML document, without checking its settings."""
    document = parse_yaml(text, where)
    if document is not None and not isinstance(document, Mapping):
        raise ConfigError(f"{where}: must be a mapping of settings, not {_kind(type(document))}")
    return dict(document or {})


def load_mapping[T](cls: type[T], mapping: Mapping[str, object], where: str = "agent.yaml") -> T:
    """Load ``cls``, a dataclass of settings, from names and values.

    Absent keys keep their defaults. ``ConfigError`` names ``where`` and the dotted path of the
    wrong key. A dataclass may check combinations of fields in a method ``validate``, which raises a
    ``ConfigError`` whose text starts with a field's name.
    """
    try:
        return _build(cls, nested(cls, mapping, where), where, "")
    except _UnknownKeyError as error:
        raise ConfigError(f"{where}: {_unknown_key(cls, *error.args)}") from None


def split_name(hint: Any, name: str, value: object) -> list[str]:
    """Return the keys that a dotted name stands for, in settings of the type ``hint``.

    A name that the user chooses, such as a tenant's, may contain dots. It reaches to the end if the
    value is a mapping, and else to the last dot.
    """
    if get_origin(hint) is Mapping:
        is_whole = isinstance(value, Mapping) or not dataclasses.is_dataclass(get_args(hint)[1])
        return [name] if is_whole else name.rsplit(".", 1)
    first, dot, rest = name.partition(".")
    return [first, *split_name(_hint_below(hint, first), rest, value)] if dot else [name]


def nested(cls: type, mapping: Mapping[str, object], where: str) -> dict[str, Any]:
    """Return a copy with sections in place of dotted names; a setting may have only one form."""
    sections: dict[str, Any] = {}
    written: dict[tuple[Any, ...], str] = {}
    for keys, form, value in _leaves(cls, mapping):
        inner = sections
        for depth, key in enumerate(keys, 1):
            is_section = depth < len(keys) or value == {}
            if key in inner and not (is_section and isinstance(inner[key], dict)):
                raise ConfigError(
                    f"{where}: {'.'.join(map(str, keys[:depth]))} is given twice, as "
                    f"`{written[keys[:depth]]}` and as `{form}`; remove one"
                )
            written.setdefault(keys[:depth], form)
            inner = inner.setdefault(key, {} if is_section else value)
    return sections


def _leaves(hint: Any, mapping: Mapping[Any, Any]) -> Iterator[tuple[tuple[Any, ...], str, object]]:
    """Yield the keys of each value, its form in the document, and the value."""
    for name, value in mapping.items():
        keys = split_name(hint, name, value) if isinstance(name, str) else [name]
        below = reduce(_hint_below, keys, hint)
        is_section = dataclasses.is_dataclass(below) or get_origin(below) is Mapping
        if is_section and isinstance(value, Mapping) and value:
            for inner, form, each in _leaves(below, value):
                yield (*keys, *inner), f"{name}: {{{form}}}", each
        else:
            yield tuple(keys), f"{name}: ...", {} if is_section and value is None else value


def _hint_below(hint: Any, key: str) -> Any:
    """Return the type of a section's key, or None if it is unknown."""
    if get_origin(hint) is Mapping:
        return get_args(hint)[1]
    return _hints(hint).get(key) if dataclasses.is_dataclass(hint) else None


def render(instance: object, details: Mapping[str, object] | None = None) -> str:
    """Return the settings as documented YAML that loads back to an equal instance.

    A default is a comment, so that a saved file follows the defaults of later releases.
    ``details`` maps the dotted path of a mapping field to a dataclass to show in its place. The
    keys of that mapping are no comments, because naming one may have an effect by itself.
    """
    return "\n".join(_render_lines(instance, "", "", details or {})) + "\n"


def _build[T](cls: type[T], mapping: Mapping[str, object], where: str, path: str) -> T:
    known = {field.name: field for field in dataclasses.fields(cast(Any, cls))}
    hints = _hints(cls)
    values: dict[str, object] = {}
    for name, value in mapping.items():
        if removed := REMOVED_SETTINGS.get(f"{path}{name}"):
            if value not in removed.defaults:
                raise ConfigError(f"{where}: {path}{name} is a removed setting; {removed.remedy}")
            continue
        if name not in known:
            raise _UnknownKeyError(str(name), list(known), path)
        values[name] = _convert(value, known[name], hints[name], where, path)
    instance = cls(**values)
    if validate := getattr(instance, "validate", None):
        try:
            validate()
        except ConfigError as error:
            raise ConfigError(f"{where}: {path}{error}") from error
    return instance


class _UnknownKeyError(Exception):
    """Carries a name, the known ones beside it and their path up to the root of the settings."""


def _unknown_key(root: Any, name: str, known: list[str], path: str) -> str:
    """Suggest a neighbour that is spelt alike, or the same name in another section."""
    everywhere = list(_dotted_names(root, ""))
    for cutoff, section in (0.8, None), (0.8, path), (1.0, ""), (0.5, None):
        if section is None:
            others = [path + each for each in known]
        else:
            others = [each for each in everywhere if each.startswith(section)]
        last_parts = [each.rpartition(".")[2] for each in others]
        if nearest := difflib.get_close_matches(name, last_parts, n=1, cutoff=cutoff):
            meant = " or ".join(each for each in others if each.rpartition(".")[2] == nearest[0])
            advice = f"the nearest known one is {meant}"
            break
    else:
        advice = "remove it"
    return f"{path}{name} is an unknown key; {advice} (known here: {', '.join(known)})"


def _dotted_names(section: Any, path: str) -> Iterator[str]:
    hints = _hints(section)
    for field in dataclasses.fields(section):
        yield path + field.name
        if dataclasses.is_dataclass(hints[field.name]):
            yield from _dotted_names(hints[field.name], f"{path}{field.name}.")


def _convert(
    value: object, field: dataclasses.Field[Any], hint: Any, where: str, path: str
) -> object:
    """Check and convert the value of one field. An empty section counts as an empty mapping."""
    name = path + field.name
    if dataclasses.is_dataclass(hint) or get_origin(hint) is Mapping:
        section = {} if value is None else value
        if not isinstance(section, Mapping):
            raise ConfigError(f"{where}: {name}: {shown(value)} is not a mapping of settings")
        if dataclasses.is_dataclass(hint):
            return _build(cast(type[object], hint), section, where, name + ".")
        cls = get_args(hint)[1]
        if dataclasses.is_dataclass(cls):
            return ReadOnlyMapping(_build_each(cast(type[object], cls), section, where, name + "."))
        return ReadOnlyMapping(section)
    try:
        if get_origin(hint) is tuple:
            takes_numbers = int in get_args(get_args(hint)[0])
            return tuple(
                _scalar(
                    each, int if takes_numbers and type(each) is int else str, Setting.of(field)
                )
                for each in _listed(value)
            )
        if separator := Setting.of(field).separator:
            value = joined(value, field.name, separator)
        return _scalar(value, hint, Setting.of(field))
    except ConfigError as error:
        cause = str(error).removeprefix(f"{field.name}: ")  # a check may name its field too
        raise ConfigError(f"{where}: {name}: {cause}") from error


def _listed(value: object) -> list[object]:
    """Return a list's items. A string is split at commas and spaces."""
    if isinstance(value, str):
        return [*value.replace(",", " ").split()]
    if isinstance(value, list | tuple):
        return list(value)
    return [] if value is None else [value]


def _build_each[T](
    cls: type[T], section: Mapping[Any, object], where: str, path: str
) -> dict[str, T]:
    """Build one instance of ``cls`` for each name that the user chose."""
    built: dict[str, T] = {}
    for key, value in section.items():
        if not isinstance(key, str):
            raise ConfigError(f"{where}: {path}{key} is {_kind(type(key))}; put it in quotes")
        if not isinstance(value, Mapping):
            known = ", ".join(field.name for field in dataclasses.fields(cast(Any, cls)))
            raise ConfigError(
                f"{where}: {path}{key}: {shown(value)} is not a mapping of settings; the keys are "
                f"{{{known}}}"
            )
        built[key] = _build(cls, value, where, f"{path}{key}.")
    return built


def _scalar(value: object, hint: Any, about: Setting) -> object:
    if isinstance(value, str) and value in about.words:
        value = about.words[value]
    if about.unit == BYTES and value not in about.words.values():
        value = parse_bytes(value)
    if value is False and "off" in (about.choices or ()):  # YAML reads the word so
        value = "off"
    value = _as_meant(value, hint)
    # Compare exact types, because a bool is also an int.
    if type(value) is not hint:
        quotes = ", in quotes" if hint is str else ""
        raise ConfigError(f"{shown(value)} is {_kind(type(value))}; expected {_kind(hint)}{quotes}")
    if isinstance(value, float) and not math.isfinite(value):
        raise ConfigError(f"{value!r} is not finite; expected {_kind(hint)}")
    if isinstance(value, (int, float)) and not about.admits(value):
        raise ConfigError(f"{shown(value)} is out of range; expected {about.range_text()}")
    if isinstance(value, str):
        if about.choices is not None and value not in about.choices:
            if value.strip().lower() not in about.choices:
                known = ", ".join(sorted(about.choices))
                raise ConfigError(f"{shown(value)} is unknown; one of {known}")
            value = value.strip().lower()
        if about.check is not None:
            about.check(value)
    return value


def _as_meant(value: object, hint: Any) -> object:
    """Convert a string to a bool or a number, and between int and float where that is exact."""
    if hint is bool and isinstance(value, str):
        return _TRUTHS.get(value.strip().lower(), value)
    if hint not in (int, float):
        return value
    if isinstance(value, str):
        try:
            value = read_number(value, is_count=hint is int)
        except ValueError as error:
            raise ConfigError(f"{error}; expected {_kind(hint)}") from error
    if hint is float and type(value) is int and abs(value) <= _EXACT_IN_A_FLOAT:
        return float(value)
    if hint is int and isinstance(value, float) and value.is_integer():
        return int(value)
    return value


def _kind(cls: type) -> str:
    return _KINDS.get(cls, f"a {cls.__name__}")


def _render_lines(
    instance: Any, indent: str, path: str, details: Mapping[str, object], named: Container[str] = ()
) -> Iterator[str]:
    defaults = type(instance)()
    for field in dataclasses.fields(instance):
        own = getattr(instance, field.name)
        value: Any = details.get(path + field.name, own)
        if dataclasses.is_dataclass(value):
            yield from _comment(value.__doc__ or "", indent)
            yield f"{indent}{field.name}:"
            keys = own if isinstance(own, Mapping) else ()
            yield from _render_lines(value, indent + "  ", f"{path}{field.name}.", details, keys)
            continue
        about = Setting.of(field)
        yield from _comment(about.doc, indent)
        yield from _comment(about.rule, indent)
        if _holds_sections(value):
            yield f"{indent}{field.name}:"
            for name, section in value.items():
                yield f"{indent}  {_yaml_text(name)}:" + " {}" * (section == type(section)())
                yield from _render_lines(section, indent + "    ", f"{path}{name}.", details)
            continue
        if field.default is not dataclasses.MISSING:
            yield from _comment(about.facts(field.default), indent)
        is_default = value == getattr(defaults, field.name) and field.name not in named
        head = indent + "#" * is_default
        value = dict(value) if isinstance(value, Mapping) else value
        shown = format_bytes(value) if about.unit == BYTES else value
        dumped = yaml.safe_dump({field.name: shown}, sort_keys=False, width=math.inf)
        yield from (head + line if line else line for line in dumped.rstrip("\n").split("\n"))


def _holds_sections(value: object) -> bool:
    """Return whether ``value`` is a non-empty mapping of dataclasses."""
    sections = value.values() if isinstance(value, Mapping) else ()
    return bool(sections) and all(map(dataclasses.is_dataclass, sections))


def _yaml_text(text: str) -> str:
    """Quote a string for use as a YAML key."""
    return yaml.safe_dump(text, width=math.inf, default_style='"').rstrip()


def _comment(text: str, indent: str) -> list[str]:
    head = indent + "# "
    return textwrap.wrap(text, _COMMENT_COLUMNS, initial_indent=head, subsequent_indent=head)


def _plain(value: object, unit: str) -> str:
    if isinstance(value, tuple):
        return str(list(value))
    return str(format_bytes(value) if unit == BYTES and isinstance(value, int) else value)
