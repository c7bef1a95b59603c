"""The command that writes a member off, as the agent's texts and the tools name it."""

from __future__ import annotations

import shlex


def forget_command(address: str, *options: str) -> str:
    """Return the command as a line for a shell."""
    return f"kvlane cluster forget {shlex.join([address, *options])}"
