"""Real agents as forks of one process, which saves the two seconds of each start's imports."""

import atexit
import threading
from functools import partial

from host_driver.emulated import EmulatedAgent
from kvlane.kernels.jit.folder import child_environment
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.testing.launcher import AgentLauncher

_LAUNCHER, _TURN = AgentLauncher(), threading.Lock()
atexit.register(_LAUNCHER.close)


def fork_agent(arguments, log):
    """Start ``kvlane emulate``, with its standard error in ``log``."""
    with _TURN:
        return _LAUNCHER.launch(arguments, log, child_environment())


QuickAgent = partial(EmulatedAgent, spawn=fork_agent)
QuickCluster = partial(LocalCluster, spawn=fork_agent)
