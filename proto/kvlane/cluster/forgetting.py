"""The command that writes a member off, as the agent's texts name it and as tools find it there."""

from __future__ import annotations

import re
import shlex

_COMMAND = "kvlane cluster forget"
_NAMED = re.compile(rf"`{_COMMAND} '?([^\s'`]+)'?`")


def forget_command(address: str, *options: str) -> str:
    """Return the command as a line for a shell."""
    return f"{_COMMAND} {shlex.join([address, *options])}"


def addresses_to_forget(text: str) -> list[str]:
    """Return the address of each ``forget_command`` that a text has between backticks."""
    return [each for each in _NAMED.findall(text) if each.isprintable()]
