"""Compares the verdicts of judged_methods.txt with an integration and its engine's base classes."""

from __future__ import annotations

import configparser
from pathlib import Path

VERDICTS_FILE = Path(__file__).with_suffix(".txt")


def faults_of(integration: type) -> list[str]:
    """Name each member that has no verdict, several, or an untrue one."""
    parser = configparser.ConfigParser()
    parser.read_string(VERDICTS_FILE.read_text())
    verdicts: dict[str, str] = {}
    faults = []
    for key, names in parser[integration.__name__].items():
        verdict, _, reason = key.partition(", ")
        if key != "built" and not (verdict in ("default", "lacking") and reason):
            faults.append(f"{key} is no verdict with a reason")
        for name in names.split():
            faults += [f"{name} has two verdicts"] * (name in verdicts)
            verdicts[name] = verdict
    inherited = {name for base in integration.__mro__[1:] for name in vars(base) if name[0] != "_"}
    faults += [f"{name} has no verdict" for name in sorted(inherited - verdicts.keys())]
    return faults + [
        f"{name} is judged {verdict}, which is untrue"
        for name, verdict in verdicts.items()
        if (name in vars(integration)) != (verdict == "built")
    ]
