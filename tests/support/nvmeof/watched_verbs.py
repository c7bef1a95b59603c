"""``kvlane emulate``, which logs the thread of each slow verb, and whose connecting can hang.

Connecting hangs while the file ``hold`` is in the folder ``VERBS_FOLDER``, and creates ``held``.
"""

import os
import sys
import threading
from pathlib import Path

from emulator.backend import EmulatedDevice, EmulatedQp, EmulatedRegion
from kvlane_tools.command_line.emulate import emulate
from tests.support.waiting import wait_until


def _watch(kind, name, folder):
    plain = getattr(kind, name)

    def watched(*arguments):
        is_buffer = name != "close" or not arguments[0].length & arguments[0].length - 1
        if is_buffer:  # a link's own region ends with its queue pair, in the lane
            sys.stderr.write(f"verb {name} {threading.current_thread().name}\n")
        if name == "connect" and (folder / "hold").exists():
            (folder / "held").touch()
            wait_until(lambda: not (folder / "hold").exists())
        return plain(*arguments)

    setattr(kind, name, watched)


if __name__ == "__main__":
    for kind, name in [
        (EmulatedDevice, "register"),
        (EmulatedDevice, "create_qp"),
        (EmulatedQp, "connect"),
        (EmulatedRegion, "close"),
    ]:
        _watch(kind, name, Path(os.environ["VERBS_FOLDER"]))
    emulate()
