"""Each command has a verdict on whether it deletes data, and those that do take ``--yes``."""

import click

from kvlane_tools.command_line.main import main

ASKING = {
    "backup prune": "backups",
    "backup restore": "NVMe values, with --overwritten-values",
    "clear": "cached blocks",
    "cluster drop": "a fenced node's blocks and conversations",
    "conversations drop": "a conversation",
    "keys destroy": "a tenant's keys, and so its data",
    "storage rebuild": "the segments in lost directories",
}
"""The commands that ask first, with the data that each deletes. Their questions are tested in
test_deleting_commands.py and with clear and keys."""
DELETING_NOTHING = {
    "only reads": [
        *("backup list", "cluster members", "cluster status", "cluster where", "config show"),
        *("conversations list", "conversations show", "doctor", "fabric show", "keys list"),
        *("customer", "plan", "size", "status", "storage status", "top"),
    ],
    "writes only its own output": [
        *("audit keygen", "audit verify", "certs", "codec calibrate", "compile"),
        *("fabric simulate", "record", "support-bundle"),
    ],
    "adds, marks or repairs": [
        *("backup create", "backup verify", "cluster join", "cluster keep", "cluster keygen"),
        *("conversations fork", "conversations hold", "conversations prefetch", "keys init"),
        *("backup init", "keys merge", "keys rotate", "storage scrub"),
    ],
    "wraps every data key anew before the old master key goes": ["keys rotate-master"],
    "gives up only what other nodes have taken, or else fails": ["cluster drain", "cluster leave"],
    "fences a node, which `cluster keep` undoes": ["cluster forget"],
    "removes only blocks of its own": ["bench ceiling", "bench gains", "codec compare", "replay"],
    "runs a server or the user's program": ["agent", "emulate", "fabric switch", "run"],
}
"""The other commands, by the reason why they need not ask."""


def _commands(group, path=""):
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from _commands(command, f"{path}{name} ")
        else:
            yield path + name, command


COMMANDS = dict(_commands(main))


def test_each_command_has_one_verdict():
    judged = [*ASKING, *(name for names in DELETING_NOTHING.values() for name in names)]
    assert sorted(judged) == sorted(COMMANDS)


def test_exactly_the_deleting_commands_take_yes():
    taking = {
        name for name, each in COMMANDS.items() if any("--yes" in p.opts for p in each.params)
    }
    assert taking == set(ASKING)
