"""The image has what its health check and its first start need, in an order that works."""

from __future__ import annotations

import re

import click

from kvlane_tools.command_line.main import main
from tests.support.repository import ROOT

TEXT = (ROOT / "deploy/Containerfile").read_text()
_LINES = re.sub(r"^#.*\n", "", TEXT, flags=re.M).replace("\\\n", " ").splitlines()
STEPS = [(line.split()[0], line) for line in _LINES if line]
"""Instructions and their words, of both stages."""


def place_of(instruction: str, words: str) -> int:
    """Where the one step with these words stands."""
    (place,) = [n for n, step in enumerate(STEPS) if step[0] == instruction and words in step[1]]
    return place


def test_the_image_fails_to_build_without_kernels_in_the_package() -> None:
    checks = place_of("RUN", "kvlane compile --check")
    assert place_of("USER", "kvlane") < checks
    command = main.get_command(click.Context(main), "compile")
    assert command is not None
    assert "--check" in {option for parameter in command.params for option in parameter.opts}


def test_podman_is_told_to_keep_the_health_check() -> None:
    place_of("HEALTHCHECK", "kvlane")
    builds = re.findall(
        r"podman build .*Containerfile .*", TEXT + (ROOT / "docs/deploy.md").read_text()
    )
    assert len(builds) == 2
    assert all("--format docker" in build for build in builds)
