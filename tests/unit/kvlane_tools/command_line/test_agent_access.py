"""Every command that reaches an agent takes its address, its file and TLS in the same ways."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from host_driver import control
from kvlane.errors import AgentUnreachableError
from kvlane_tools.command_line import replay
from kvlane_tools.command_line.main import main

WITHOUT_AGENT = {
    *("agent", "audit", "backup init", "bench", "certs", "cluster keygen", "codec", "compile"),
    *("config", "customer", "doctor", "emulate", "fabric", "keys", "plan", "run", "size"),
}
"""Commands and groups that reach no running agent. Any other one is tested."""
READ_THE_BACKUP_TARGET = {"backup list", "backup verify"}
"""With --config and no address, these need no agent."""
NAMED, IN_FILE = "127.0.0.1:1", "127.0.0.1:2"
VALUES = {"key": "0" * 64, "seeds": "127.0.0.1:3", "ttl_s": "--ttl-s=1"}
FORMS = {
    "argument": ([NAMED], (NAMED, "")),
    "option": (["--target", NAMED], (NAMED, "")),
    "tls": (["--target", NAMED, "--tls-directory=own"], (NAMED, "own")),
    "file": (["--config=agent.yaml"], (IN_FILE, "agents")),
    "file and address": (["--config=agent.yaml", "--target", NAMED], (NAMED, "agents")),
    "file and tls": (["--config=agent.yaml", "--tls-directory=own"], (IN_FILE, "own")),
}


def _commands(group: click.Group, path: str = "") -> Iterator[tuple[str, click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        if path + name in WITHOUT_AGENT:
            continue
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from _commands(command, f"{path}{name} ")
        else:
            yield path + name, command


COMMANDS = dict(_commands(main))


def _words(name: str) -> list[str]:
    required = [each.name for each in COMMANDS[name].params if each.required]
    few = ["--requests=1"] if name == "replay" else []
    return [*name.split(), *few, *(VALUES.get(each, "x") for each in required)]


@pytest.fixture
def reached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, str]]:
    """The address and TLS directory of each connection, none of which is made."""
    found = []

    def refuse(target: str, tls_directory: str, tls_name: str = "") -> None:
        found.append((target, str(tls_directory)))
        raise AgentUnreachableError("refused")

    def refuse_replay(job: replay.ReplayJob) -> None:
        refuse(job.target, job.driver.tls_directory)

    monkeypatch.setattr(control, "open_channel", refuse)
    monkeypatch.setattr(replay, "run_with_progress", refuse_replay)
    monkeypatch.setattr("kvlane_tools.command_line.support_bundle.examine", lambda _: [])
    monkeypatch.chdir(tmp_path)
    Path("backups").mkdir()
    Path("agent.yaml").write_text(
        "control: {listen: '0.0.0.0:2'}\n"
        "security: {tls_directory: agents}\n"
        f"backup: {{target: {tmp_path}/backups}}\n"
    )
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_every_form_names_the_agent(name: str, reached: list[tuple[str, str]]) -> None:
    for form, (words, expected) in FORMS.items():
        if (name, form) == ("cluster join", "argument"):
            continue  # a seed looks like a target
        reached.clear()
        Path("kvlane-support.zip").unlink(missing_ok=True)
        done = CliRunner().invoke(main, [*_words(name), *words])
        if name in READ_THE_BACKUP_TARGET and form in ("file", "file and tls"):
            assert (reached, "no backup" in done.output) == ([], True), done.output
        else:
            assert reached == [expected], (form, done.output)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - {"cluster join"}))
def test_two_addresses_are_refused(name: str, reached: list[tuple[str, str]]) -> None:
    done = CliRunner().invoke(main, [*_words(name), NAMED, "--target", IN_FILE])
    assert (reached, done.exit_code, "name two agents" in done.output) == ([], 2, True)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - {"support-bundle"}))  # it never refuses
def test_a_cluster_is_refused_for_one_of_its_nodes(
    name: str, reached: list[tuple[str, str]]
) -> None:
    done = CliRunner().invoke(main, [*_words(name), "--target", f"cluster://{NAMED}"])
    assert (reached, done.exit_code, "asks one node" in done.output) == ([], 2, True)


@pytest.mark.slow
@pytest.mark.parametrize("name", COMMANDS)
def test_the_variables_name_the_agent(name: str, reached: list[tuple[str, str]]) -> None:
    variables = {"KVLANE_CONFIG": "agent.yaml", "KVLANE_SET": "security.tls_directory=pods"}
    for words, expected in (
        ([], [] if name == "replay" else [(IN_FILE, "pods")]),
        (["--target", NAMED], [(NAMED, "pods")]),
        (["--target", NAMED, "--config=agent.yaml"], [(NAMED, "agents")]),
    ):
        reached.clear()
        Path("kvlane-support.zip").unlink(missing_ok=True)
        done = CliRunner().invoke(main, [*_words(name), *words], env=variables)
        assert [each for each in reached if "emulated:" not in each[0]] == expected, done.output


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("{control: {listen: '0.0.0.0:2', new: 1}, store: 7}", "security.tls_directory=pods"),
        ("{security: {tls_directory: pods}, new: 1}", "\n control.listen=0.0.0.0:2 \n\n"),
        ("[", "control.listen=0.0.0.0:2\nsecurity.tls_directory=pods"),
    ],
)
def test_a_pods_file_need_not_fit(text: str, lines: str, reached: list[tuple[str, str]]) -> None:
    Path("agent.yaml").write_text(text)
    CliRunner().invoke(main, ["status"], env={"KVLANE_CONFIG": "agent.yaml", "KVLANE_SET": lines})
    assert reached == [(IN_FILE, "pods")]


@pytest.mark.parametrize(
    ("variables", "cause"),
    [
        ({"KVLANE_CONFIG": "absent.yaml"}, "omit KVLANE_CONFIG"),
        ({"KVLANE_SET": "control.listen"}, "KVLANE_SET control.listen: write SECTION.NAME=VALUE"),
        ({"KVLANE_SET": "control.listen=127.0.0.1:0"}, "KVLANE_SET: control.listen takes any"),
    ],
)
def test_an_error_names_the_variable(
    variables: dict[str, str], cause: str, reached: list[tuple[str, str]]
) -> None:
    done = CliRunner().invoke(main, ["status"], env=variables)
    assert (reached, done.exit_code, cause in done.output) == ([], 2, True), done.output


def test_an_id_and_an_address_follow_each_other(reached: list[tuple[str, str]]) -> None:
    CliRunner().invoke(main, ["backup", "restore", "20270131-235959-999", NAMED])
    assert reached == [(NAMED, "")]
