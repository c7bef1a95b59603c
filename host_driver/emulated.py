"""Targets ``emulated:``: a private emulated agent in a process of its own, and its launcher."""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import IO, Protocol
from urllib.parse import parse_qsl

from host_driver.config import EMULATED_START_TIMEOUT_MS
from host_driver.connection.forking import belongs_to_this_process
from host_driver.namesakes import without_namesakes
from host_driver.short_names import FIELD_OF, NIC_SECTION, SHORT_NAMES, short_value
from host_driver.short_names import EmulatedOptions as EmulatedOptions
from kvlane.base.settings.config import load_mapping
from kvlane.base.system.descriptors import pidfd_open
from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import AgentUnreachableError, ConfigError
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.jit.folder import child_environment
from kvlane.kernels.jit.progress import Patience
from kvlane.kernels.warm_ups import agent_sets, device_sets

SCHEME = "emulated:"
PROGRAM = ("-P", "-m", "kvlane_tools.command_line.main", "emulate")
"""Interpreter arguments that run the agent."""

STOP_TIMEOUT_S = 5.0
"""How long the agent may take to stop by itself, and again after SIGTERM."""

_LOOK_EVERY_S = 0.1
_STDERR_TAIL_BYTES = 4096
_EXIT_CANNOT_START = 2


class RefusedSettingsError(ConfigError, AgentUnreachableError):
    """A private agent exited at once because it cannot run with its settings."""


def is_emulated(target: str) -> bool:
    """Return whether the target asks for a private emulated agent."""
    return target.startswith(SCHEME)


def parse_emulated(target: str) -> EmulatedOptions:
    """Parse a target, or raise ``ConfigError``.

    The value of a short name is plain text or a list; that of a full name is YAML, as in the
    agent's file. Settings without a field in ``EmulatedOptions`` are checked at its start.
    """
    query = target.removeprefix(SCHEME)
    if query and not query.startswith("?"):
        raise ConfigError(f"{target!r}: options follow as {SCHEME}?name=value&name=value")
    values: dict[str, object] = {}
    others: dict[str, str] = {}
    try:
        pairs = parse_qsl(query[1:], keep_blank_values=True, strict_parsing=bool(query[1:]))
    except ValueError as error:
        raise ConfigError(f"{target!r}: {error}; write {SCHEME}?name=value") from error
    for name, text in pairs:
        path = SHORT_NAMES.get(name, name)
        key = FIELD_OF.get(path, path)
        if key in values or key in others:
            raise ConfigError(f"{target!r}: {name} appears twice")
        if name in (NIC_SECTION, "settings"):
            raise ConfigError(f"{target!r}: name each setting, as in {NIC_SECTION}.link=pcie")
        if "." in key:
            others[key] = f"{path}={text if name == path else json.dumps(text)}"
        else:
            values[key] = (
                parse_yaml(text, f"{target}: {name}") if "." in name else short_value(name, text)
            )
    return load_mapping(EmulatedOptions, {**values, "settings": [*others.values()]}, target)


def compile_ahead(options: EmulatedOptions | None, sets: Iterable[str] = ()) -> None:
    """Compile the kernels for an agent with these options, and the other ``sets``, in parallel."""
    names = list(sets)
    if options is not None:
        policies = (options.policy, options.hbm_policy, options.nvme_policy)
        names += agent_sets(policies, colder=bool(options.hbm or options.nvme))
        names += device_sets("emulator", {"link": options.link})
    compile_sets(names, import_path=_import_path())


class AgentHandle(Protocol):
    """The part of ``subprocess.Popen`` that the owner of an agent needs."""

    pid: int
    returncode: int | None

    @property
    def stdin(self) -> IO[bytes] | None:
        """The pipe whose end stops the agent."""

    @property
    def stdout(self) -> IO[bytes] | None:
        """The pipe on which the agent names its addresses."""

    def poll(self) -> int | None:
        """Return the exit status, or ``None`` while the agent runs."""

    def wait(self, timeout: float | None = None) -> int:
        """Return the exit status, or raise ``subprocess.TimeoutExpired``."""

    def send_signal(self, sig: int) -> None:
        """Send a signal, unless the agent has ended."""

    def terminate(self) -> None:
        """Send SIGTERM."""

    def kill(self) -> None:
        """Send SIGKILL."""


Spawn = Callable[[list[str], IO[bytes]], AgentHandle]
"""Starts an agent with some arguments, and with its standard error in a file."""


def spawn_program(
    arguments: list[str],
    log: IO[bytes],
    *,
    program: Sequence[str] = (),
    prefix: Sequence[str] = (),
) -> AgentHandle:
    """Start a new interpreter with ``program`` or ``PROGRAM``, behind a command such as nsenter.

    The agent exits when its standard input is closed. It also watches this process, because forked
    children may keep that pipe open. It runs in its own process session, so Ctrl-C reaches only the
    program.
    """
    # A command in between may close the descriptors that it inherits.
    with contextlib.nullcontext(()) if prefix else _this_process() as owner:
        ends_with = f"--owner-fd={owner[0]}" if owner else "--exit-on-stdin-eof"
        return subprocess.Popen(
            [*prefix, sys.executable, *(program or PROGRAM), ends_with, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            env=agent_environment(),
            pass_fds=owner,
            start_new_session=True,
        )


class LaunchedAgent:
    """A child process that runs an agent until ``close`` or until this process ends."""

    def __init__(
        self, arguments: Iterable[str], spawn: Spawn = spawn_program, log: Path | None = None
    ) -> None:
        """Start the agent without waiting for it. ``arguments`` must have ``--ready-json``."""
        with contextlib.ExitStack() as undo:
            opened = tempfile.TemporaryFile() if log is None else log.open("w+b")  # noqa: SIM115
            self._stderr: IO[bytes] = undo.enter_context(opened)
            self.process = spawn([*arguments], self._stderr)
            undo.pop_all()
        self.control = ""
        """``host:port`` of the agent's control plane. ``wait_ready`` sets it and the following."""
        self.metrics = ""
        """``host:port`` of the agent's metrics; empty if they are off."""
        self.nvmeof: list[str] = []
        """The addresses of the agent's NVMe over Fabrics target."""
        self.cluster = ""
        """The agent's name in its cluster; empty without one."""
        self.device = ""
        self.boot_id = b""

    def wait_ready(self, timeout_ms: int = EMULATED_START_TIMEOUT_MS) -> None:
        """Wait until it serves, or raise ``AgentUnreachableError``; compiling does not count."""
        ready = self._read_ready(timeout_ms)
        self.control = ready["control"]
        self.metrics = ready.get("metrics", "")
        self.nvmeof = ready.get("nvmeof", "").replace(",", " ").split()
        self.cluster = ready.get("cluster", "")
        self.device = ready.get("device", "")
        self.boot_id = bytes.fromhex(ready.get("boot_id", ""))

    @property
    def pid(self) -> int:
        """The agent's process id."""
        return self.process.pid

    def log(self, last_bytes: int = 1 << 20) -> str:
        """Return the end of the agent's standard error; it is empty after ``close``."""
        return "" if self._stderr.closed else tail_of(self._stderr, last_bytes)

    def kill(self) -> None:
        """End the agent as a crash would; ``close`` must still follow."""
        self.process.kill()
        self.process.wait()

    def close(self) -> None:
        """Stop the agent: close its standard input, then try SIGTERM, then SIGKILL."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.close()
        for insist in (self.process.terminate, self.process.kill):
            try:
                self.process.wait(STOP_TIMEOUT_S)
                break
            except subprocess.TimeoutExpired:
                insist()
        self.process.wait()
        self.process.stdout.close()
        self._stderr.close()

    def leave_to_parent(self) -> None:
        """Close a forked child's copies of the pipes, so that its ``close`` stops nothing."""
        self.process.returncode = 0
        for held in (self.process.stdin, self.process.stdout, self._stderr):
            assert held is not None
            held.close()

    def _read_ready(self, timeout_ms: int) -> dict[str, str]:
        line = self._read_line(Patience(timeout_ms * 1_000_000))
        try:
            said = {name: str(value) for name, value in json.loads(line).items()}
            said["control"]
        except (ValueError, AttributeError, LookupError) as error:
            raise self._failure(f"printed {line!r} instead of where it listens") from error
        return said

    def _read_line(self, patience: Patience) -> bytes:
        assert self.process.stdout is not None
        descriptor = self.process.stdout.fileno()
        line = b""
        with selectors.DefaultSelector() as selector:
            selector.register(descriptor, selectors.EVENT_READ)
            while not line.endswith(b"\n"):
                if patience.is_over():
                    raise self._failure("did not start in time")
                if not selector.select(_LOOK_EVERY_S):
                    continue
                part = os.read(descriptor, 4096)
                if not part:
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        self.process.wait(STOP_TIMEOUT_S)
                    raise self._failure("ended before it was ready")
                line += part
        return line

    def _failure(self, what: str) -> AgentUnreachableError:
        tail = self.log(_STDERR_TAIL_BYTES)
        said = f"; its last output:\n{tail}" if tail else ""
        refused = self.process.returncode == _EXIT_CANNOT_START
        kind = RefusedSettingsError if refused else AgentUnreachableError
        return kind(f"the emulated agent (`kvlane emulate`) {what}{said}")


class EmulatedAgent(LaunchedAgent):
    """An emulated agent on a free port, which serves once it is constructed."""

    def __init__(
        self,
        options: EmulatedOptions,
        start_timeout_ms: int = EMULATED_START_TIMEOUT_MS,
        *,
        spawn: Spawn = spawn_program,
    ) -> None:
        """Start the agent and wait until it serves; raise ``AgentUnreachableError`` on failure.

        Compiling does not count towards the timeout, and shows its progress on standard error.
        """
        compile_ahead(options)
        super().__init__(emulate_arguments(options), spawn)
        belongs_to_this_process(self)
        try:
            self.wait_ready(start_timeout_ms)
        except BaseException:
            self.close()
            raise


def tail_of(file: IO[bytes], last_bytes: int) -> str:
    """Return the end of a child's output. Seeking would also move the child's offset."""
    start = max(0, os.fstat(file.fileno()).st_size - last_bytes)
    return os.pread(file.fileno(), last_bytes, start).decode(errors="replace").strip()


def agent_environment() -> dict[str, str]:
    """Return the environment of a child that must find our packages, and no namesakes."""
    return {**child_environment(), "PYTHONPATH": os.pathsep.join(_import_path())}


@contextlib.contextmanager
def _this_process() -> Iterator[tuple[int, ...]]:
    """Yield a pidfd of this process in a tuple, which is empty if Linux has no pidfds."""
    try:
        descriptor = pidfd_open(os.getpid())
    except OSError:
        yield ()
        return
    try:
        yield (descriptor,)
    finally:
        os.close(descriptor)


def emulate_arguments(options: EmulatedOptions) -> Iterator[str]:
    """Yield the arguments of ``kvlane emulate`` for a private agent, which takes a free port."""
    yield from ("--listen=127.0.0.1:0", "--ready-json")
    for name in FIELD_OF.values():
        yield f"--{name.replace('_', '-')}={getattr(options, name)}"
    yield from (f"--set={text}" for text in options.settings)


def _import_path() -> Iterator[str]:
    """This process's import path, without folders that hide a package of ours."""
    return without_namesakes(entry or os.getcwd() for entry in sys.path)
