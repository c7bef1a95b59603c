"""The launcher of ``kvlane_tools.command_line``.

The program starts here because importing ``host_driver`` makes our ``emulator`` visible beside a
user's package of that name (``host_driver.namesakes``).
"""

from importlib import import_module

main = import_module("kvlane_tools.command_line.main").main

if __name__ == "__main__":
    main()
