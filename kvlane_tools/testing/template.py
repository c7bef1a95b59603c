"""The process of ``AgentLauncher``: it imports an agent's modules, and forks for each order.

It must never start a thread or make a gRPC object, because neither survives a fork.
"""

from __future__ import annotations

import gc
import json
import os
import signal
import socket
from contextlib import suppress
from importlib import import_module

from kvlane.base.system.descriptors import pidfd_open
from kvlane.kernels.warm_ups import agent_sets, device_sets
from kvlane_tools.testing.launcher import MESSAGE_BYTES

_COMMAND = "kvlane_tools.command_line.emulate"
_IMPORTED_BY_A_START = (
    "emulator.backend",
    "dpu_agent.cluster.member",
    "dpu_agent.cluster.fetching.rdma_path",
    "dpu_agent.cluster.service",
    "numpy.ma",
)
_FILES_OF_AN_ORDER = 4
"""The socket for news, and the agent's three standard streams."""


def _load_kernels() -> None:
    """Load the usual kernels of an agent, as far as they are compiled."""
    catalogue, dispatch, folder = (
        import_module(f"kvlane.kernels.jit.{name}") for name in ("catalogue", "dispatch", "folder")
    )
    if not import_module("kvlane.kernels.jit").JIT_ENABLED:
        return
    for name in (*agent_sets(["lru"], colder=False), *device_sets("emulator", {})):
        for entry in map(catalogue.entry_of, catalogue.sets()[name]):
            if not folder.has(entry.key + dispatch.SUFFIX):
                return
            if entry.by_address:
                entry.load()
            else:
                entry.kernel.compile(entry.arguments)


def _await_order() -> tuple[list[str], list[int]]:
    """Return each order in a new child; the template itself never returns."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(fileno=os.dup(0)) as orders:
        while True:
            words, files, _, _ = socket.recv_fds(orders, MESSAGE_BYTES, _FILES_OF_AN_ORDER)
            if not words:
                os._exit(0)
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return json.loads(words), files
            for file in files:
                os.close(file)


def _fork_with_reporter(news: int) -> None:
    """Return in a new child. The parent reports its id and status, and outlives the template."""
    if pid := os.fork():
        os.closerange(0, 3)
        with suppress(OSError):
            os.write(news, b"%d" % pid)
            os.write(news, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    os.close(news)


def main() -> None:
    """Serve the orders that come on standard input."""
    ends_with = ["--exit-on-stdin-eof"]
    with suppress(OSError):  # forks of pytest may keep the agent's input open
        ends_with.append(f"--owner-fd={pidfd_open(os.getppid())}")
    gc.disable()
    for name in (_COMMAND, *_IMPORTED_BY_A_START):
        import_module(name)
    _load_kernels()
    gc.freeze()  # a collection in a fork would copy every page
    gc.enable()
    (folder, *arguments), (news, *streams) = _await_order()
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    _fork_with_reporter(news)
    os.setsid()
    os.chdir(folder)
    import_module(_COMMAND).emulate([*ends_with, *arguments], prog_name="kvlane emulate")


if __name__ == "__main__":
    main()
