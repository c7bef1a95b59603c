"""The command line, and all that ties driver, agent and emulator together."""

from contextlib import suppress

with suppress(ImportError):  # a user's own ``kvlane`` hides ours until host_driver joins both
    from kvlane import former_names  # noqa: F401
