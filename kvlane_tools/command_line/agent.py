"""``kvlane agent``: run an agent from its configuration file."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

from dpu_agent.base.descriptors import LACKS, WITHOUT_DESCRIPTORS
from dpu_agent.config import AgentConfig
from dpu_agent.runtime.service_manager import ServiceManager
from kvlane.errors import CapacityError, ConfigError, StorageError, VerbsError
from kvlane_tools.command_line import options
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.launch import Launch, launch_options
from kvlane_tools.command_line.overrides import Flags, setting_flags

if TYPE_CHECKING:
    from dpu_agent.runtime.process import Ready


class CannotStartError(click.ClickException):
    """The configuration, address or device is unusable. Exits with 2, like a usage error."""

    exit_code = 2


def run_command(
    config: Callable[[], AgentConfig],
    *,
    announce: Callable[[Ready], None],
    stop_at_stdin_eof: bool = False,
    manager: ServiceManager | None = None,
    reloads: bool = False,
) -> None:
    """Run an agent and exit with its code. A failure to start prints one line and exits with 2."""
    from dpu_agent.runtime.process import run_agent  # here, so that the help loads no numba

    _log_to_stderr()
    try:
        code = run_agent(
            config(),
            announce=announce,
            stop_at_stdin_eof=stop_at_stdin_eof,
            manager=manager,
            read_again=config if reloads else None,
        )
    except (CapacityError, ConfigError, StorageError, VerbsError) as error:
        raise CannotStartError(str(error)) from error
    except OSError as error:
        if error.errno in LACKS:
            raise CannotStartError(WITHOUT_DESCRIPTORS) from error
        raise
    sys.exit(code)


def warm_command(config: Callable[[], AgentConfig]) -> NoReturn:
    """Compile an agent's kernels, then exit with 0 on success and 1 otherwise."""
    from dpu_agent.runtime.process import compile_ahead
    from kvlane.kernels.jit import folder, shipped

    _log_to_stderr()
    try:
        compiled = compile_ahead(config())
    except (ConfigError, VerbsError) as error:
        raise CannotStartError(str(error)) from error
    if folder.has_lost_entries():
        raise click.ClickException("the kernels were not kept; set KVLANE_CACHE_DIR")
    if compiled:
        click.echo(f"compiled; kept in {shipped.folder() or folder.wanted()}")
    sys.exit(0 if compiled else 1)


def _log_to_stderr() -> None:
    layout = "%(asctime)s %(levelname)s %(name)s: %(message)s"
    logging.basicConfig(level=logging.INFO, stream=sys.stderr, format=layout)


@click.command()
@options.config
@setting_flags
@click.option("--warm", is_flag=True, help="Compile the agent's kernels and exit.")
@click.option("--notify-socket", envvar="NOTIFY_SOCKET", default="", hidden=True)
@click.option("--started-pid", envvar="SYSTEMD_EXEC_PID", type=int, hidden=True)
@launch_options
def agent(
    launch: Launch,
    path: Path | None,
    flags: Flags,
    warm: bool,
    notify_socket: str,
    started_pid: int | None,
) -> None:
    """Serve a block store over shared memory, RDMA and TCP. SIGHUP reloads --config."""
    file, had_settings = AgentFile.of(path, flags), False

    def config() -> AgentConfig:
        nonlocal had_settings
        mapping = file.read()
        if had_settings and not mapping:  # an editor may be writing it
            raise ConfigError(f"{file.path} is empty now; write it whole, and reload again")
        had_settings = bool(mapping)
        return file.load(mapping)

    if warm:
        warm_command(config)
    manager = ServiceManager(notify_socket, started_pid)
    run_command(
        config,
        announce=launch.announce,
        stop_at_stdin_eof=launch.ends_with_stdin,
        manager=manager,
        reloads=bool(file.path and file.path.is_file()),
    )
