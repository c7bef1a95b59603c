"""``python -m emulator``: the launcher of the ``emulate`` command."""

from importlib import import_module

import_module("kvlane_tools.command_line.emulate").emulate(prog_name="python -m emulator")
