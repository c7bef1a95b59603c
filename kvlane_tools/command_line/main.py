"""``kvlane``: one command with subcommands that are imported when they are called."""

from __future__ import annotations

import io
import sys
import traceback
from difflib import get_close_matches
from pkgutil import resolve_name
from typing import Any

import click

from kvlane.base.text.plain_text import plain_text
from kvlane.errors import KvlaneError

EXIT_ERROR = 2
"""Exit code of a failed command; click uses the same for a usage error."""

EXIT_INTERRUPTED = 130
"""Exit code after Ctrl-C: 128 + SIGINT, as in shells."""

GROUPS = {
    "Try and plan": {
        "replay": "Replay a trace or synthetic chat, and verify every byte.",
        "record": "Write a running agent's lookups as a trace.",
        "plan": "Simulate a trace's hit rates by policy and capacity.",
        "size": "Compute a model's blocks, and the settings that fit them.",
        "codec": "Fit a model's tables, and compare the lossy steps.",
        "bench": "Measure a tier's gains, and this machine's ceilings.",
    },
    "Run an agent": {
        "agent": "Run the cache server, on any machine or a DPU.",
        "config": "Show the agent's settings with their documentation.",
        "doctor": "Check this machine, and say how to mend it.",
        "compile": "Compile all kernels now, for an image or CI.",
    },
    "Watch an agent": {
        "status": "Show an agent's state, hit rate and errors.",
        "top": "Watch an agent's rates live.",
        "support-bundle": "Collect the facts for a bug report.",
    },
    "Manage stored data": {
        "clear": "Evict the cache of a tenant, an agent or a cluster.",
        "customer": "Name a customer without its cache salt.",
        "conversations": "List, hold, prefetch, fork and drop conversations.",
        "storage": "See, scrub and rebuild an agent's files.",
        "backup": "Make, verify and restore backups.",
        "cluster": "See and change a cluster of agents.",
    },
    "Secure": {
        "keys": "Manage the keys that encrypt stored blocks.",
        "certs": "Make certificates for agents and hosts.",
        "audit": "Make the key of an audit log, and check a log.",
    },
    "Emulate hardware": {
        "emulate": "Run an agent that prefers an emulated RDMA NIC.",
        "run": "Run an RDMA program on emulated devices.",
        "fabric": "Emulate switches with PFC and ECN, simulated or live.",
    },
}
"""Summaries by use for ``kvlane --help``, which stays quick by importing no subcommand."""
SUBCOMMANDS = {name: summary for group in GROUPS.values() for name, summary in group.items()}
_CONTEXT = {"help_option_names": ["-h", "--help"], "show_default": True}


class FailedCommandError(click.ClickException):
    """One line on stderr instead of a traceback."""

    exit_code = EXIT_ERROR


class KvlaneGroup(click.Group):
    """Imports a subcommand when it is called, and turns kvlane's errors into exit codes."""

    def list_commands(self, ctx: click.Context) -> list[str]:  # noqa: ARG002
        """Return the subcommands in the order of the help text."""
        return list(SUBCOMMANDS)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:  # noqa: ARG002
        """Import a subcommand; None when there is none of that name."""
        if cmd_name not in SUBCOMMANDS:
            return None
        module = cmd_name.replace("-", "_")
        function = "compile_kernels" if module == "compile" else module
        command: click.Command = resolve_name(f"kvlane_tools.command_line.{module}:{function}")
        return command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Suggest the nearest subcommands for a mistyped one."""
        name = args[0]
        if name not in SUBCOMMANDS and not ctx.resilient_parsing:
            near = " or ".join(map(repr, get_close_matches(name.lower(), SUBCOMMANDS, 2, 0.7)))
            if near:
                ctx.fail(f"No such command {name!r}. Did you mean {near}?")
        return super().resolve_command(ctx, args)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:  # noqa: ARG002
        """List the subcommands by use, without importing them."""
        width = max(map(len, SUBCOMMANDS))
        for title, group in GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), text) for name, text in group.items()])

    def invoke(self, ctx: click.Context) -> Any:
        """Run; a ``KvlaneError`` becomes one line and exit code 2, Ctrl-C exit code 130."""
        _escape_unencodable()
        try:
            return super().invoke(ctx)
        except KvlaneError as error:
            if ctx.params["debug"]:
                traceback.print_exception(error)
            text = plain_text(" ".join(str(error).split())) or type(error).__name__
            raise FailedCommandError(text) from error
        except click.ClickException as error:
            shown = "\n".join(map(plain_text, error.message.split("\n")))
            vars(error).update(message=shown)  # click declares it final
            raise
        except KeyboardInterrupt:
            ctx.exit(EXIT_INTERRUPTED)


def _escape_unencodable() -> None:
    """Escape characters that the terminal cannot encode, instead of raising an error."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


@click.group("kvlane", cls=KvlaneGroup, context_settings=_CONTEXT)
@click.option("--debug", is_flag=True, help="Show the traceback of an error.")
@click.version_option(package_name="kvlane", prog_name="kvlane")
def main(debug: bool) -> None:
    """Keep the KV cache of LLM inference in a server, the agent, which engines share.

    Blocks go over shared memory, TCP or RDMA. An agent needs no DPU, kernel module or root.

    \b
    Run an agent, and use it from another terminal:
      kvlane agent --capacity 1GiB
      kvlane status
      kvlane replay --target 127.0.0.1:50057

    \b
    Or see it work in one command, against a private agent:
      kvlane replay --requests 200

    Every command explains its options: kvlane COMMAND --help.
    """


if __name__ == "__main__":
    main()
