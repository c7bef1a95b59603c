"""A strict YAML parser that rejects ambiguous values and unbounded nesting."""

from __future__ import annotations

import re
from collections.abc import Hashable
from typing import Any

import yaml

from kvlane.errors import ConfigError
from kvlane.limits import MAX_YAML_DEPTH, MAX_YAML_VALUES

_OCTAL = re.compile(r"[-+]?0[0-9_]+")
_IPV6_ENDPOINT = re.compile(r"\[[0-9A-Fa-f]*:[\w:.%-]*\]:[0-9]+")
_TAB = "'\\t' that cannot start"


def parse_yaml(text: str, where: str) -> object:
    """Parse a document; ``ConfigError`` names ``where``, the line and the remedy."""
    try:
        # The loader is a SafeLoader: it builds plain values only.
        return yaml.load(text, Loader=StrictLoader)
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark
        place = f" line {mark.line + 1}, column {mark.column + 1}:" if mark else ""
        problem = str(error.problem)
        remedy = "indent with spaces instead of tabs" if _TAB in problem else "correct it there"
        raise ConfigError(f"{where}:{place} {problem}; {remedy}") from error
    except (yaml.YAMLError, ValueError, LookupError, AttributeError) as error:
        # PyYAML's scalar constructors raise the last three for a scalar that does not fit
        # its tag, such as the date 2024-99-99.
        raise ConfigError(f"{where}: not readable as YAML ({error}); correct it") from error


class StrictLoader(yaml.SafeLoader):
    """A safe loader that also rejects duplicate keys, octal numbers and runaway aliases."""

    def __init__(self, stream: str) -> None:
        super().__init__(stream)
        self._depth = 0
        self._values_in: dict[yaml.Node, int] = {}

    def fetch_flow_sequence_start(self) -> None:
        """Take ``[::]:50057`` for a text, where YAML would begin a list and then fail."""
        scanner: Any = super()  # its methods have no types
        if not (found := _IPV6_ENDPOINT.match(self.buffer, self.pointer)):
            scanner.fetch_flow_sequence_start()
        elif not self.flow_level:
            scanner.fetch_plain()
        else:
            start = scanner.get_mark()
            scanner.forward(len(found[0]))
            self.tokens.append(yaml.ScalarToken(found[0], True, start, scanner.get_mark()))

    def compose_node(self, parent: yaml.Node | None, index: yaml.Node | int | None) -> yaml.Node:
        """Compose a node, limiting its depth and its size with all aliases expanded."""
        mark = self.peek_event().start_mark  # type: ignore[no-untyped-call]
        is_alias = self.check_event(yaml.AliasEvent)
        self._depth += 1
        if self._depth > MAX_YAML_DEPTH:
            raise _refusal(f"nested more than {MAX_YAML_DEPTH} deep", mark)
        node = super().compose_node(parent, index)
        self._depth -= 1
        if is_alias and node not in self._values_in:
            raise _refusal("an alias refers to a value that contains it", mark)
        if not is_alias:
            self._values_in[node] = 1 + sum(self._values_in[each] for each in _children(node))
        if self._values_in[node] > MAX_YAML_VALUES:
            raise _refusal(f"the aliases stand for more than {MAX_YAML_VALUES:,} values", mark)
        return node

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        """Construct a mapping, rejecting duplicate keys."""
        seen: set[tuple[str, object]] = set()
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode):
                continue
            if (key.tag, key.value) in seen:
                raise _refusal(f"the key {key.value!r} appears twice", key.start_mark)
            seen.add((key.tag, key.value))
        return super().construct_mapping(node, deep)

    def construct_clear_int(self, node: yaml.ScalarNode) -> int | str:
        """Construct an integer only if all YAML versions agree on it; 12:30 stays a string."""
        text = self.construct_scalar(node)
        if ":" in text:
            return text
        if _OCTAL.fullmatch(text) and int(text) != 0:
            raise _refusal(
                f"{text} may be octal or decimal; write it without the 0 in front, or in quotes",
                node.start_mark,
            )
        return self.construct_yaml_int(node)


StrictLoader.add_constructor("tag:yaml.org,2002:int", StrictLoader.construct_clear_int)


def _children(node: yaml.Node) -> list[yaml.Node]:
    if isinstance(node, yaml.MappingNode):
        return [each for pair in node.value for each in pair]
    return node.value if isinstance(node, yaml.SequenceNode) else []


def _refusal(problem: str, mark: Any) -> yaml.MarkedYAMLError:
    return yaml.constructor.ConstructorError(None, None, problem, mark)
