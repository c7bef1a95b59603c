"""``kvlane run``: start a program with emulated RDMA devices."""

from __future__ import annotations

import ctypes
import os
import resource
import signal
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TextIO

import click

from emulator.devices.fabric_options import fabric_config, fabric_options
from emulator.devices.verdict import SIGNALLED, Verdict, verdict_options
from emulator.ibverbs import libraries
from emulator.ibverbs.server import DeviceServer
from kvlane.base.text.plain_text import plain_text

_PASSED_ON = (
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_UNREMARKABLE = (signal.SIGINT, signal.SIGPIPE, signal.SIGTERM)
_PR_SET_PDEATHSIG = 1
_NOT_EXECUTABLE, _NOT_FOUND = 126, 127
"""Exit codes, as in shells."""


@click.command(context_settings={"allow_interspersed_args": False})
@fabric_options
@click.option("--bounce", is_flag=True, help="Pass payload through shared memory in every case.")
@verdict_options
@click.argument(
    "words", nargs=-1, required=True, type=click.UNPROCESSED, metavar="PROGRAM [ARGS]..."
)
def run(
    *,
    config_file: str | None,
    error_exitcode: int | None,
    bounce: bool,
    quiet: bool,
    summary: TextIO | None,
    words: tuple[str, ...],
    **options: object,
) -> None:
    """Run an RDMA program on emulated devices.

    PROGRAM and its children find the devices through libibverbs and librdmacm. They need no root,
    kernel module or hardware. The exit code is the program's.

    \b
    Look at a device, then connect two programs:
      kvlane run ibv_devinfo
      kvlane run ib_write_bw
      kvlane run --faults drop=0.01 --pcap lossy.pcapng ib_write_bw 127.0.0.1
    """
    verdict = Verdict(error_exitcode, quiet, summary)
    verdict.print_findings()
    with DeviceServer(fabric_config(config_file, options), bounces=bounce) as server:
        status = _wait_for(words, server.environment(os.environ))
    use = server.use()
    if status in (_NOT_EXECUTABLE, _NOT_FOUND):
        use = use._replace(unopened=None)
    code = verdict.exit_code(server.watch, use, status)
    if status < 0 and -status not in _UNREMARKABLE:  # the shell sees only an exit code
        click.echo(f"kvlane: {plain_text(words[0])}: {signal.strsignal(-status)}", err=True)
    sys.exit(code)


def _wait_for(words: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run the program, pass signals on to it, and return its status."""
    parent, prctl = os.getpid(), ctypes.CDLL(None).prctl
    pass_on_unless_typed = ctypes.CDLL(str(libraries.paths()[0])).kvlane_pass_on_unless_typed
    children: list[subprocess.Popen[bytes]] = []
    early: list[int] = []

    def pass_on(number: int, _frame: object) -> None:
        if not children:
            early.append(number)
        else:
            children[0].send_signal(number)

    def end_with_parent() -> None:
        prctl(_PR_SET_PDEATHSIG, int(signal.SIGKILL), 0, 0, 0)
        if os.getppid() != parent:
            os._exit(SIGNALLED + signal.SIGKILL)

    for each in _PASSED_ON:
        if signal.getsignal(each) != signal.SIG_IGN:  # under nohup, the program ignores it too
            signal.signal(each, pass_on)
    try:
        child = subprocess.Popen(
            words, env=environment, close_fds=False, preexec_fn=end_with_parent
        )
    except OSError as error:
        cause = f"{plain_text(words[0])} cannot be started: {error.strerror}"
        click.echo(f"Error: {cause}; name an installed program or an executable file", err=True)
        return _NOT_FOUND if isinstance(error, FileNotFoundError) else _NOT_EXECUTABLE
    children.append(child)
    handled = [each for each in _PASSED_ON if signal.getsignal(each) is pass_on]
    for each in handled:
        pass_on_unless_typed(int(each), child.pid)
    for number in early:
        child.send_signal(number)
    # The server holds a descriptor for each completion queue. The program keeps its own limit.
    with suppress(OSError, ValueError):
        most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    status = child.wait()
    for each in handled:  # another process may get the program's ID
        signal.signal(each, pass_on)
    return status
