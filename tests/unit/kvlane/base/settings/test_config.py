"""The loader accepts what the dataclass names and nothing else, and every refusal names the
file, the dotted path, the value and what is expected."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import pytest
import yaml

from kvlane.base.settings.config import (
    BYTES,
    load_file,
    load_mapping,
    load_text,
    parse_endpoint,
    render,
    setting,
)
from kvlane.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Pool:
    """The memory pool."""

    size_bytes: int = setting(4096, "Size of the pool.", unit=BYTES, minimum=64, maximum=1 << 40)
    slots: int = setting(2, "Number of slots.", rule="One for each worker.", minimum=1)

    def validate(self) -> None:
        if self.size_bytes < self.slots:
            raise ConfigError(f"size_bytes ({self.size_bytes}) must be at least slots")


@dataclass(frozen=True, slots=True)
class Node:
    """A whole configuration with every kind of field."""

    pool: Pool = Pool()
    listen: str = setting("127.0.0.1:1", "Where to listen.", check=parse_endpoint)
    mode: str = setting("fast", "How to run.", choices=("fast", "safe"))
    ratio: float = setting(0.5, "Share of the pool.", minimum=0.0, maximum=1.0)
    factor: float = setting(1.0, "Any factor.")
    retries: int = setting(3, "Attempts.", maximum=9)
    verbose: bool = setting(False, "Say more.")
    options: Mapping[str, object] = setting({}, "Options of the backend.")
    spares: Mapping[str, Pool] = setting({}, "More pools, by any names.")


def refusal(mapping: Mapping[str, object]) -> str:
    with pytest.raises(ConfigError) as caught:
        load_mapping(Node, mapping, "node.yaml")
    return str(caught.value)


def refusal_of_file(path: Path) -> str:
    with pytest.raises(ConfigError) as caught:
        load_file(Node, path)
    return str(caught.value)


def test_nothing_configured_gives_the_defaults() -> None:
    assert load_mapping(Node, {}) == Node()


def test_sections_left_empty_give_the_defaults() -> None:
    assert load_mapping(Node, {"pool": None, "options": None}) == Node()


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        ("pool.slots: 3\npool: {size_bytes: 64}", {"pool": {"slots": 3, "size_bytes": 64}}),
        ("pool:\npool.slots: 3", {"pool": {"slots": 3}}),
        ("spares.a.1.slots: 3", {"spares": {"a.1": {"slots": 3}}}),
        ("spares: {a.slots: 3, b.slots: {}}", {"spares": {"a": {"slots": 3}, "b.slots": {}}}),
        ("options.a.b: {c.d: 1}", {"options": {"a.b": {"c.d": 1}}}),
        ("listen: [::]:7 # all", {"listen": "[::]:7"}),
        (
            "options: {a: [[::1]:7, b], c: [::]:7}",
            {"options": {"a": ["[::1]:7", "b"], "c": "[::]:7"}},
        ),
    ],
)
def test_dotted_names_and_ipv6_endpoints_are_taken(text: str, meant: dict[str, object]) -> None:
    assert load_text(Node, text, "node.yaml") == load_mapping(Node, meant)


def test_a_setting_in_two_forms_is_refused_with_both() -> None:
    assert refusal({"pool": {"slots": 3}, "pool.slots": 3}) == (
        "node.yaml: pool.slots is given twice, as `pool: {slots: ...}` and as `pool.slots: ...`; "
        "remove one"
    )
    assert "given twice" in refusal({"spares.a.slots": 3, "spares": {"a.slots": 4}})
    assert "given twice" in refusal({"pool": 7, "pool.slots": 3})


def test_every_kind_of_value_is_taken() -> None:
    node = load_mapping(
        Node,
        {
            "pool": {"size_bytes": "1MiB", "slots": 5},
            "listen": "[::1]:0",
            "mode": "safe",
            "ratio": 1,
            "factor": -2.5,
            "retries": -4,
            "verbose": True,
            "options": {"queue": {"depth": [1, 2]}},
        },
    )
    assert node == Node(
        pool=Pool(size_bytes=1 << 20, slots=5),
        listen="[::1]:0",
        mode="safe",
        ratio=1.0,
        factor=-2.5,
        retries=-4,
        verbose=True,
        options={"queue": {"depth": [1, 2]}},
    )
    assert type(node.ratio) is float


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ({"retries": "4"}, {"retries": 4}),
        ({"retries": 4.0}, {"retries": 4}),
        ({"ratio": "0,25", "factor": "141.2e9"}, {"ratio": 0.25, "factor": 141.2e9}),
        ({"verbose": "Yes"}, {"verbose": True}),
        ({"mode": "Safe "}, {"mode": "safe"}),
        ({"pool": {"size_bytes": "0.5 gib"}}, {"pool": {"size_bytes": 1 << 29}}),
    ],
)
def test_values_as_text_are_what_they_say(
    written: Mapping[str, object], meant: Mapping[str, object]
) -> None:
    assert load_mapping(Node, written) == load_mapping(Node, meant) != Node()


def test_mappings_are_as_frozen_as_the_rest() -> None:
    given: dict[str, object] = {"depth": 1}
    for node in (Node(), load_mapping(Node, {"options": given})):
        with pytest.raises(TypeError):
            node.options["depth"] = 2  # type: ignore[index]
    node = load_mapping(Node, {"options": given})
    given["depth"] = 2
    assert node.options == {"depth": 1}


def test_unknown_key_is_named_with_its_path_and_the_nearest_one() -> None:
    text = refusal({"pool": {"slot": 1}})
    assert text.startswith("node.yaml: pool.slot is an unknown key")
    assert "pool.slots" in text


def test_unknown_key_that_is_like_nothing_lists_what_is_known() -> None:
    text = refusal({7: 1})  # type: ignore[dict-item]
    assert text.startswith("node.yaml: 7 is an unknown key")
    assert all(field.name in text for field in dataclasses.fields(Node))


@pytest.mark.parametrize(
    ("mapping", "path", "value", "expected"),
    [
        ({"retries": "many"}, "retries", "'many'", "a whole number"),
        ({"retries": "1,234"}, "retries", "'1,234' is ambiguous", "a whole number"),
        ({"retries": "3.5"}, "retries", "3.5", "a whole number"),
        ({"retries": True}, "retries", "True", "a whole number"),
        ({"retries": 3.5}, "retries", "3.5", "a whole number"),
        ({"retries": None}, "retries", "None", "a whole number"),
        ({"retries": [3]}, "retries", "[3]", "a whole number"),
        ({"retries": 10}, "retries", "10", "at most 9"),
        ({"pool": {"slots": 0}}, "pool.slots", "0", "at least 1"),
        ({"ratio": 1.5}, "ratio", "1.5", "0.0 to 1.0"),
        ({"ratio": "half"}, "ratio", "'half'", "a number"),
        ({"factor": float("nan")}, "factor", "nan", "a number"),
        ({"factor": float("inf")}, "factor", "inf", "a number"),
        ({"factor": 10**400}, "factor", "1000", "a number"),
        ({"verbose": 1}, "verbose", "1", "true or false"),
        ({"verbose": "maybe"}, "verbose", "'maybe'", "true or false"),
        ({"mode": False}, "mode", "False", "text, in quotes"),
        ({"mode": "slow"}, "mode", "'slow'", "fast, safe"),
        ({"listen": "nowhere"}, "listen", "'nowhere'", "host:port"),
        ({"pool": 5}, "pool", "5", "mapping"),
        ({"options": ["a"]}, "options", "['a']", "mapping"),
        ({"pool": {"size_bytes": "2XB"}}, "pool.size_bytes", "'2XB'", "GiB"),
        ({"pool": {"size_bytes": 63}}, "pool.size_bytes", "63", "64 to 1TiB"),
        ({"pool": {"size_bytes": "2TiB"}}, "pool.size_bytes", "2199023255552", "64 to 1TiB"),
    ],
)
def test_wrong_value_is_named_with_what_is_expected(
    mapping: Mapping[str, object], path: str, value: str, expected: str
) -> None:
    text = refusal(mapping)
    assert text.startswith(f"node.yaml: {path}: ")
    assert value in text
    assert expected in text


@pytest.mark.parametrize(
    "mapping",
    [
        {"ratio": 0},
        {"ratio": 1.0},
        {"pool": {"size_bytes": 64}},
        {"pool": {"size_bytes": "1TiB"}},
        {"retries": 9},
    ],
)
def test_ends_of_a_range_belong_to_it(mapping: Mapping[str, object]) -> None:
    assert load_mapping(Node, mapping) != Node()


def test_broken_relation_is_named_with_its_section() -> None:
    text = refusal({"pool": {"size_bytes": 100, "slots": 200}})
    assert text == "node.yaml: pool.size_bytes (100) must be at least slots"


@pytest.mark.parametrize(
    ("endpoint", "host", "port"),
    [
        ("127.0.0.1:50057", "127.0.0.1", 50057),
        ("localhost:0", "localhost", 0),
        ("dpu-7.rack.example:65535", "dpu-7.rack.example", 65535),
        ("[::1]:80", "::1", 80),
        ("[fe80::1%eth0]:80", "fe80::1%eth0", 80),
    ],
)
def test_endpoints(endpoint: str, host: str, port: int) -> None:
    assert parse_endpoint(endpoint) == (host, port)


@pytest.mark.parametrize(
    "endpoint",
    ["", "host", "host:", ":80", "host:65536", "host:-1", "host:http", "::1:80", "[::1]", "a b:1"],
)
def test_what_is_no_endpoint_is_refused(endpoint: str) -> None:
    with pytest.raises(ConfigError, match="host:port"):
        parse_endpoint(endpoint)


def test_file_is_read(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("pool:\n  size_bytes: 1GiB\nlisten: localhost:7\n")
    node = load_file(Node, path)
    assert (node.pool.size_bytes, node.listen) == (1 << 30, "localhost:7")


def test_file_of_comments_gives_the_defaults(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("# nothing yet\n")
    assert load_file(Node, path) == Node()


@pytest.mark.parametrize(
    ("content", "complaint"),
    [
        (b"retries: 1\nmode: safe\nretries: 2\n", "line 3, column 1: the key 'retries' appears"),
        (b"pool:\n  slots: 1\n  'slots': 2\n", "line 3, column 3: the key 'slots' appears"),
        (b"options: {a: {b: 1, b: 2}}\n", "the key 'b' appears twice"),
        (b"pool: [1\n", "line 2, column 1: "),
        (b"retries: 1\n---\nretries: 2\n", "line 2"),
        (b"when: 2024-99-99\n", "not readable as YAML"),
        (b"mode: !!python/object:os.system x\n", "line 1"),
        (b"mode: \x07\n", "not readable as YAML"),
        (b"mode: \xff\n", "not UTF-8 at byte 6"),
        (b"- retries\n", "must be a mapping of settings, not a list"),
        (b"just words\n", "must be a mapping of settings, not text"),
    ],
)
def test_unreadable_file_is_named_with_the_place(
    tmp_path: Path, content: bytes, complaint: str
) -> None:
    path = tmp_path / "node.yaml"
    path.write_bytes(content)
    text = refusal_of_file(path)
    assert text.startswith(f"{path}:")
    assert complaint in text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_files_are_read_as_editors_save_them(tmp_path: Path, encoding: str, line_end: str) -> None:
    path = tmp_path / "node.yaml"
    path.write_bytes(f"mode: safe{line_end}pool:{line_end}  slots: 7".encode(encoding))
    assert load_file(Node, path) == Node(mode="safe", pool=Pool(slots=7))


def test_missing_file_says_what_to_do(tmp_path: Path) -> None:
    text = refusal_of_file(tmp_path / "none.yaml")
    assert text.startswith(f"{tmp_path / 'none.yaml'}: file not found; omit --config")


def test_folder_says_what_to_do(tmp_path: Path) -> None:
    assert refusal_of_file(tmp_path).startswith(f"{tmp_path}: cannot be read")


def test_file_is_named_in_what_its_values_do_wrong(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("pool: {slots: many}\n")
    assert refusal_of_file(path).startswith(f"{path}: pool.slots: 'many'")


def test_merge_keys_are_not_mistaken_for_duplicates(tmp_path: Path) -> None:
    path = tmp_path / "node.yaml"
    path.write_text("options: {base: &b {x: 1, y: 2}, more: {<<: *b, y: 3}}\n")
    assert load_file(Node, path).options["more"] == {"x": 1, "y": 3}


CHANGED = Node(
    pool=Pool(size_bytes=3 << 20, slots=4097),
    mode="safe",
    factor=-1e30,
    verbose=True,
    options={"name": "no", "path": "a: b # c", "depth": {"of": [1, None, "1GiB"]}},
)


@pytest.mark.parametrize("node", [Node(), CHANGED])
def test_rendered_configuration_loads_back(node: Node) -> None:
    assert load_mapping(Node, yaml.safe_load(render(node))) == node


def test_every_field_stands_under_its_documentation() -> None:
    assert render(Pool(size_bytes=1 << 20)) == (
        "# Size of the pool.\n"
        "# Unit: bytes. Range: 64 to 1TiB. Default: 4KiB.\n"
        "size_bytes: 1MiB\n"
        "# Number of slots.\n"
        "# One for each worker.\n"
        "# Range: at least 1. Default: 2.\n"
        "#slots: 2\n"
    )


def test_sections_stand_under_their_docstring_and_choices_are_listed() -> None:
    lines = render(Node()).splitlines()
    assert lines[:3] == ["# The memory pool.", "pool:", "  # Size of the pool."]
    assert lines[lines.index("#mode: fast") - 1] == "# One of: fast, safe. Default: fast."


def test_a_mapping_is_shown_by_the_settings_that_it_was_loaded_into() -> None:
    node = load_mapping(Node, {"options": {"slots": 2}})
    text = render(node, {"options": load_mapping(Pool, node.options)})
    shown = text[text.index("# The memory pool.\noptions:\n") :].splitlines()
    assert shown[1:4] == [
        "options:",
        "  # Size of the pool.",
        "  # Unit: bytes. Range: 64 to 1TiB. Default: 4KiB.",
    ]
    assert load_mapping(Node, yaml.safe_load(text)).options == {"slots": 2}


@dataclass(frozen=True)
class Wordy:
    """One number that may be a word."""

    row: int = setting(-1, "A row.", minimum=-1, maximum=9, words={"auto": -1, "last": 9})


@pytest.mark.parametrize(("written", "row"), [("auto", -1), ("last", 9), (3, 3), ("3", 3)])
def test_a_word_stands_for_its_number(written: object, row: int) -> None:
    assert load_mapping(Wordy, {"row": written}).row == row
    assert "auto is -1. last is 9." in " ".join(render(Wordy(row=row)).replace("#", "").split())


@pytest.mark.parametrize("written", ["Auto", "first", ""])
def test_no_other_word_does(written: str) -> None:
    with pytest.raises(ConfigError, match=r"row.*whole number"):
        load_mapping(Wordy, {"row": written})


def test_sections_by_any_name() -> None:
    node = load_mapping(Node, {"spares": {"a b": {"slots": 3}, "c.d": {}}})
    assert node.spares == {"a b": Pool(slots=3), "c.d": Pool()}
    assert load_mapping(Node, yaml.safe_load(render(node))) == node
    assert load_mapping(Node, {"spares": None}).spares == {}


@pytest.mark.parametrize(
    ("spares", "said"),
    [
        ({"a": {"slot": 3}}, "node.yaml: spares.a.slot is an unknown key"),
        ({"a": {"slots": 0}}, "node.yaml: spares.a.slots: 0 is out of range"),
        ({"a": {"size_bytes": 64, "slots": 65}}, "node.yaml: spares.a.size_bytes (64) must be"),
        (
            {"a": 5},
            "node.yaml: spares.a: 5 is not a mapping of settings; the keys are {size_bytes",
        ),
        ({5: {}}, "node.yaml: spares.5 is a whole number; put it in quotes"),
        ([1], "node.yaml: spares: [1] is not a mapping"),
    ],
)
def test_sections_by_any_name_are_checked(spares: object, said: str) -> None:
    assert refusal({"spares": spares}).startswith(said)
