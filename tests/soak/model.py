"""Play many seeds of the model test: ``make model-soak``."""

from __future__ import annotations

import tempfile
import time
from pathlib import Path

import click

from tests.support.model.agent_model import Story


@click.command()
@click.option("--seed", default=1, help="The first seed.")
@click.option("--seeds", default=10, help="The number of stories.")
@click.option("--rounds", default=3, help="A round has each kind of step at least once.")
def main(seed: int, seeds: int, rounds: int) -> None:
    """Compare real agents with a dictionary of what they have acknowledged."""
    for each in range(seed, seed + seeds):
        begin_s = time.monotonic()
        print(f"seed {each}: ", end="", flush=True)
        with tempfile.TemporaryDirectory(prefix="kvlane-model-") as folder:
            story = Story(each, Path(folder))
            story.play(rounds)
        counts = ", ".join(f"{count} {name}" for name, count in sorted(story.counts.items()))
        print(f"all claims hold after {time.monotonic() - begin_s:.0f} s; {counts}", flush=True)


if __name__ == "__main__":
    main()
