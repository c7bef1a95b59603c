"""The access policy: rules that grant identities operations on namespaces. All else is denied."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import yaml

from dpu_agent.base.tenant_names import names_of
from kvlane.base.text.saved_files import UnreadableFileError, cause_of, read_bytes
from kvlane.control.choices import SERVICE_CLASSES
from kvlane.control.identities import AGENT, OPERATOR, role_of
from kvlane.errors import ConfigError
from kvlane.limits import MAX_SETTINGS_FILE_BYTES

READ, WRITE, DELETE, ADMINISTER = OPERATIONS = ("read", "write", "delete", "administer")
_RULE_KEYS = ("identities", "tenants", "namespaces", "operations", "service_class")
_IDENTITY = re.compile(r"\*|spiffe://[a-z0-9._-]+(/[\w.-]+)*/([\w.-]+\*?|\*)", re.ASCII)
_NAMESPACE = re.compile(r"\*|[^*,]+\*?")
_TENANT = re.compile(r"[^*,]*[^*,/]")
_CURLY_QUOTES = set("\u2018\u2019\u201a\u201c\u201d\u201e\u00ab\u00bb")
_OPERATION = re.compile("|".join(OPERATIONS))
_CLASS = re.compile("|".join(SERVICE_CLASSES))


@dataclass(frozen=True, slots=True)
class AccessRule:
    """One grant. A pattern is a name, or a prefix with a star."""

    identities: tuple[str, ...]
    namespaces: tuple[str, ...]
    operations: frozenset[str]
    service_class: str = SERVICE_CLASSES[0]
    """The most urgent class that the sessions get."""
    tenants: frozenset[str] = frozenset()

    def covers(self, namespace: str) -> bool:
        """Return whether the rule names the namespace or its tenant."""
        is_tenants = not self.tenants.isdisjoint(names_of(namespace))
        return is_tenants or _matches(namespace, self.namespaces)


@dataclass(frozen=True, slots=True)
class AccessPolicy:
    """Operations of all matching rules add up, and their strictest service class holds."""

    rules: tuple[AccessRule, ...]

    def knows(self, identity: str) -> bool:
        """Return whether any rule names the identity."""
        return bool(self._rules_of(identity))

    def administers(self, identity: str) -> bool:
        """Return whether the identity may see and change the whole agent."""
        return any(ADMINISTER in rule.operations for rule in self._rules_of(identity))

    def operations(self, identity: str, namespace: str) -> set[str]:
        """Return the operations that the identity may apply to a namespace's blocks."""
        rules = self._rules_in(identity, namespace)
        return {name for rule in rules for name in rule.operations} - {ADMINISTER}

    def service_class(self, identity: str, namespace: str, wanted: str) -> str:
        """Return the wanted class, or the less urgent one to which a rule limits it."""
        limits = [rule.service_class for rule in self._rules_in(identity, namespace)]
        return max([wanted, *limits], key=SERVICE_CLASSES.index)

    def _rules_of(self, identity: str) -> list[AccessRule]:
        return [rule for rule in self.rules if _matches(identity, rule.identities)]

    def _rules_in(self, identity: str, namespace: str) -> list[AccessRule]:
        return [rule for rule in self._rules_of(identity) if rule.covers(namespace)]


@dataclass(frozen=True, slots=True)
class DefaultPolicy(AccessPolicy):
    """The policy without a file: each served caller gets all data, and operators administer."""

    rules: tuple[AccessRule, ...] = (AccessRule(("*",), ("*",), frozenset((READ, WRITE, DELETE))),)
    operators: frozenset[str] = frozenset()
    """The identities that administer without a certificate."""

    def administers(self, identity: str) -> bool:
        """Return whether the identity is an operator or an agent."""
        return identity in self.operators or role_of(identity) in (AGENT, OPERATOR)


def _matches(name: str, patterns: Sequence[str]) -> bool:
    return any(name.startswith(p[:-1]) if p.endswith("*") else name == p for p in patterns)


def read_policy_file(path: str) -> bytes:
    """Return the file's bytes, or raise ``ConfigError``."""
    try:
        if Path(path).is_fifo():  # the agent reads it again and again, to follow its changes
            raise UnreadableFileError("it is a pipe, and must be a file")
        return read_bytes(Path(path), MAX_SETTINGS_FILE_BYTES)
    except (OSError, UnreadableFileError) as error:
        raise ConfigError(
            f"{path} cannot be read ({cause_of(error)}); check security.policy_file"
        ) from None


def parse_policy(content: bytes, where: str) -> AccessPolicy:
    """Parse a policy; ``ConfigError`` names the line of the first mistake."""
    try:
        # Nodes keep their lines, and leave a namespace such as 007 or no as it was written.
        loader = yaml.SafeLoader(content)
        return _policy(loader.get_single_node())
    except yaml.MarkedYAMLError as error:
        line = error.problem_mark.line + 1 if error.problem_mark else 1
        problem = str(error.problem)
        if "cannot start any token" in problem:
            problem += "; remove it, and indent with spaces"
        elif error.context and error.context_mark:
            problem += f" {error.context} from line {error.context_mark.line + 1}"
            problem += '; indent with spaces, and write a lone star as "*"'
    except yaml.reader.ReaderError as error:
        line = content.count(b"\n", 0, error.position) + 1
        problem = "a character cannot be read; save the file as UTF-8 text"
    except (RecursionError, ValueError, OverflowError):
        line = loader.line + 1
        problem = "an escape is invalid, or the nesting too deep; write plain names"
    raise ConfigError(f"{where}, line {line}: {problem}")


def _fail(node: yaml.Node | None, problem: str) -> NoReturn:
    raise yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark if node else None)


def _policy(root: yaml.Node | None) -> AccessPolicy:
    rules = _entries(root, ("rules",)).get("rules") if root else None
    if not isinstance(rules, yaml.SequenceNode):
        _fail(rules, "the list of rules is missing; write `rules: []` to deny everything")
    return AccessPolicy(tuple(map(_rule, rules.value)))


def _rule(node: yaml.Node) -> AccessRule:
    given = _entries(node, _RULE_KEYS)

    def texts(key: str, form: re.Pattern[str], remedy: str) -> tuple[str, ...]:
        if key not in given or not given[key].value:
            _fail(given.get(key, node), f"the rule has no {key}; write {remedy}")
        items = given[key].value if isinstance(given[key], yaml.SequenceNode) else [given[key]]
        for item in items:
            if not isinstance(item, yaml.ScalarNode):
                _fail(item, f"{key} has a nested entry; write {remedy}")
            text = item.value
            if item.style is None and _CURLY_QUOTES & {text[:1], text[-1:]}:
                _fail(item, f'{text[:200]!r} has curly quotes; write straight ones, as in "*"')
            if not (form.fullmatch(text) and text.isprintable() and text == text.strip()):
                _fail(item, f"{text[:200]!r} is not valid in {key}; write {remedy}")
        return tuple(item.value for item in items)

    identities = texts("identities", _IDENTITY, "a list such as [spiffe://kvlane/host/NAME]")
    operations = frozenset(texts("operations", _OPERATION, f"some of [{', '.join(OPERATIONS)}]"))
    tenants: frozenset[str] = frozenset()
    if "tenants" in given:
        tenants = frozenset(texts("tenants", _TENANT, "names without a star, such as [team-a]"))
    namespaces: tuple[str, ...] = () if tenants else ("*",)
    if "namespaces" in given or not (tenants or operations == {ADMINISTER}):
        namespaces = texts("namespaces", _NAMESPACE, "a list such as [chat, team-*]")
    if ADMINISTER in operations and "*" not in namespaces:
        _fail(given["operations"], "administer covers all namespaces; give it a rule without any")
    if "service_class" not in given:
        return AccessRule(identities, namespaces, operations, tenants=tenants)
    limit, *more = texts("service_class", _CLASS, f"one of {', '.join(SERVICE_CLASSES)}")
    if more:
        _fail(given["service_class"], "service_class has several values; write the most urgent")
    return AccessRule(identities, namespaces, operations, limit, tenants)


def _entries(node: yaml.Node, known: Sequence[str]) -> dict[str, yaml.Node]:
    if not isinstance(node, yaml.MappingNode):
        _fail(node, f"this is no mapping; write one with {', '.join(known)}")
    entries: dict[str, yaml.Node] = {}
    for key, value in node.value:
        name = key.value if isinstance(key, yaml.ScalarNode) else ""
        if name not in known:
            _fail(key, f"{name[:200]!r} is an unknown key; use {', '.join(known)}")
        if name in entries:
            _fail(key, f"{name} is given twice; remove one, or begin a new rule with a dash")
        entries[name] = value
    return entries
