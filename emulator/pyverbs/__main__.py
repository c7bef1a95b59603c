"""``python -m emulator.pyverbs``: run a program written for pyverbs on emulated devices."""

from __future__ import annotations

import atexit
import gc
import os
import runpy
import signal
import sys
import threading
import time
from dataclasses import dataclass
from types import ModuleType
from typing import NoReturn, TextIO

import click

from emulator.devices import fabric
from emulator.devices.config import FabricConfig
from emulator.devices.fabric_options import fabric_config, fabric_options
from emulator.devices.verdict import DeviceUse, Verdict, verdict_options
from emulator.findings.reasons import Reason
from emulator.nic.links import RAW, LinkPlace, open_link
from emulator.pyverbs.loader import installed, remove_folders
from kvlane.errors import ConfigError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.warm_ups import PYVERBS, device_sets
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.self_test import self_test

_UNOPENED = Reason(
    "no_device_opened", "the program has opened no device", "have it choose an emulated one"
)


@dataclass(frozen=True, slots=True)
class _Run:
    """The parsed command line."""

    config: FabricConfig
    verdict: Verdict
    module: str | None
    code: str | None
    words: tuple[str, ...]
    """The program's path, unless a module or code is given, and its arguments."""


@click.command(
    name="python -m emulator.pyverbs", context_settings={"allow_interspersed_args": False}
)
@fabric_options
@verdict_options
@click.option("-m", "module", metavar="MODULE", help="Run a module instead of a file.")
@click.option("-c", "code", metavar="CODE", help="Run a string of code instead of a file.")
@click.argument("words", nargs=-1, type=click.UNPROCESSED, metavar="PROGRAM [ARGS]...")
def _parse(
    *,
    config_file: str | None,
    error_exitcode: int | None,
    quiet: bool,
    summary: TextIO | None,
    module: str | None,
    code: str | None,
    words: tuple[str, ...],
    **options: object,
) -> _Run:
    """Run PROGRAM, written for pyverbs, on emulated devices of this process.

    Imports of pyverbs resolve to the emulator, in the program and in its children.
    Programs in several processes reach each other by the GIDs of their devices.
    """
    if module is None and code is None and not words:
        raise click.UsageError("nothing to run; name a program, or use -m MODULE or -c CODE")
    if module is None and code is None and not os.path.exists(words[0]):
        raise click.UsageError(f"there is no program {words[0]!r}")
    if options["memlock_bytes"] is not None:
        raise click.UsageError("these devices have no limit of locked memory; use `kvlane run`")
    try:
        config = fabric_config(config_file, options)
    except ConfigError as error:
        raise click.UsageError(str(error)) from None
    summary = summary and os.fdopen(os.dup(summary.fileno()), "w")  # click closes its own
    return _Run(config, Verdict(error_exitcode, quiet, summary), module, code, words)


def _require_link(config: FabricConfig) -> None:
    """Exit before the program starts if the raw link cannot be opened."""
    if config.link != RAW:
        return
    try:
        place = LinkPlace(config.link, config.interface, config.endpoint(0), config.mtu_bytes)
        open_link(place)[0].close()
    except ConfigError as error:
        click.UsageError(str(error)).show()
        sys.exit(2)


def _compile_kernels(config: FabricConfig) -> None:
    """Compile the kernels now, so that compiling cannot trigger the program's timeouts."""
    compile_sets([PYVERBS, *device_sets("emulator", {}), *config.optional_kernel_sets])
    device = open_device("emulator", {"listen": "127.0.0.1:0"})
    try:
        self_test(device, time.monotonic_ns)
    finally:
        device.close()


def _execute(run: _Run) -> None:
    """Run as the interpreter would, with the same ``sys.argv`` and first entry of the path."""
    if run.code is not None:
        sys.argv = ["-c", *run.words]
        sys.path.insert(0, "")
        main = ModuleType("__main__")
        sys.modules["__main__"] = main
        exec(compile(run.code, "<string>", "exec"), main.__dict__)
    elif run.module is not None:
        sys.argv = [run.module, *run.words]
        sys.path.insert(0, os.getcwd())
        runpy.run_module(run.module, run_name="__main__", alter_sys=True)
    else:
        sys.argv = list(run.words)
        sys.path.insert(0, os.path.dirname(os.path.abspath(run.words[0])))
        runpy.run_path(run.words[0], run_name="__main__")


def _execute_and_judge(run: _Run) -> None:
    """Run the program, and end as ``kvlane run`` does. Its forked children keep their statuses."""
    pid, own, exit_at_once = os.getpid(), fabric.current(), os._exit
    verdicts: list[int] = []

    def exit_code(status: int) -> int:
        if status >= 0:
            fabric.finish_sends()
        ports = [port for port in fabric.open_ports() if port.device in own.devices]
        for port in ports if status < 0 else ():
            port.program.explain_waits()
        if os.getpid() != pid:
            return status
        if verdicts:  # the program ends once more, in a thread or an exit handler
            return status or verdicts[0]
        remove_folders()
        requests = sum(port.program.requests for port in ports)
        missed = fabric.missed_faults(own.devices, ports)
        opened = len(ports) + own.watch.findings.opened_by_children()
        use = DeviceUse(opened, requests, missed, _UNOPENED if own.devices else None)
        verdicts.append(run.verdict.exit_code(own.watch, use, status))
        return verdicts[0]

    def judge_and_exit(status: int) -> NoReturn:
        try:
            exit_at_once(exit_code(status & 0xFF))
        except ConfigError as error:
            click.echo(f"kvlane: {error}", err=True)
            exit_at_once(1)

    def end_by_signal(number: int, _frame: object) -> None:
        exit_code(-number)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    os._exit = judge_and_exit
    if signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, end_by_signal)
    try:
        _execute(run)
    except SystemExit as end:
        if end.code:
            _end_program()
            exit_code(end.code if isinstance(end.code, int) else 1)
            raise
    except Exception as error:
        sys.excepthook(type(error), error, error.__traceback__)
        _end_program()
        sys.exit(exit_code(1))
    except BaseException as error:
        exit_code(-signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1)
        raise
    _end_program()
    sys.exit(exit_code(0))


def _end_program() -> None:
    """Take the interpreter's last steps while the devices work: threads, handlers, finalisers."""
    threading._shutdown()  # type: ignore[attr-defined]
    atexit.unregister(fabric.restore)
    atexit._run_exitfuncs()
    fabric.finish_sends()
    gc.collect()


def _split(words: list[str]) -> list[str]:
    """Insert ``--`` after ``-m MODULE`` or ``-c CODE``: later words belong to the program."""
    at = 0
    while at < len(words) and words[at].startswith("-") and words[at] != "--":
        takes_next_word = "=" not in words[at] and words[at] not in ("--sanitize", "--quiet")
        if words[at] in ("-m", "-c"):
            return [*words[: at + 2], "--", *words[at + 2 :]]
        at += 2 if takes_next_word else 1
    return words


def main() -> None:
    """Parse the command line, install devices and run."""
    try:
        run = _parse.main(_split(sys.argv[1:]), standalone_mode=False)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    if isinstance(run, _Run):  # --help returns an exit code instead
        _require_link(run.config)
        if JIT_ENABLED:
            _compile_kernels(run.config)
        run.verdict.print_findings()
        with installed(run.config, fails_tests=True):
            _execute_and_judge(run)


if __name__ == "__main__":
    main()
