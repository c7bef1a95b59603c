"""``python -m tests.world``: simulate a cluster in virtual time."""

from __future__ import annotations

import gc
import json
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import islice
from pathlib import Path

import click

from kvlane.trace import read_trace
from tests.world import experiments, scale
from tests.world.fault_mix import run_seed

_seed = click.option("--seed", default=0, show_default=True, help="The first seed.")
_nodes = click.option("--nodes", type=click.IntRange(2, 9999), default=1024, show_default=True)


def _show(figures: experiments.Figures) -> None:
    click.echo(json.dumps({name: float(f"{value:.4g}") for name, value in figures.items()}))


@click.group()
def main() -> None:
    """Run the cluster's real protocol in virtual time. The same seed gives the same run."""


@main.command()
@_seed
@click.option("--seeds", type=click.IntRange(1), default=200, show_default=True)
def faults(seed: int, seeds: int) -> None:
    """Play stories of crashes, freezes, loss and partitions, and check every promise."""
    failed = calls = hits = 0
    for verdict in map(run_seed, range(seed, seed + seeds)):
        failed += bool(verdict.faults)
        calls, hits = calls + verdict.calls, hits + verdict.remote_hits
        if verdict.faults or seeds == 1:
            click.echo(verdict)
    click.echo(f"{calls} calls, {hits} remote hits\n{seeds - failed} passed, {failed} failed")
    raise click.exceptions.Exit(bool(failed))


@main.command()
@_seed
@click.option("--seeds", type=click.IntRange(1), default=100, show_default=True)
@click.option("--jobs", type=click.IntRange(1, 256), default=1, help="Processes that play seeds.")
@click.option("--dense", "is_dense", is_flag=True, help="Twice the faults, of only a few kinds.")
def agents(seed: int, seeds: int, jobs: int, is_dense: bool) -> None:
    """Play stories of whole agents with blocks, values and conversations, and check the claims."""
    from tests.world.agents import story

    failed = calls = 0
    with ExitStack() as undo:
        each = undo.enter_context(ProcessPoolExecutor(jobs)).map if jobs > 1 else map
        for verdict in each(partial(story.run_seed, is_dense=is_dense), range(seed, seed + seeds)):
            failed, calls = failed + bool(verdict.faults), calls + verdict.calls
            if seeds == 1:
                click.echo(verdict)
            elif verdict.faults:
                click.echo(f"seed {verdict.seed}: {verdict.faults[0].strip().splitlines()[0]}")
    click.echo(f"{calls} calls\n{seeds - failed} passed, {failed} failed")
    raise click.exceptions.Exit(bool(failed))


@main.command()
@_seed
@_nodes
@click.option("--loss", type=click.FloatRange(0, 1), default=0.0, help="Part of all datagrams.")
def spread(seed: int, nodes: int, loss: float) -> None:
    """Measure how fast 200 updates reach every member."""
    _show(experiments.spread(seed, nodes, loss))


@main.command()
@_seed
@click.option("--nodes", type=click.IntRange(2, 9999), default=128, show_default=True)
@click.option("--seeds", type=click.IntRange(1), default=3, show_default=True)
def starve(seed: int, nodes: int, seeds: int) -> None:
    """Count healthy members that are declared dead while a tenth lose their processor."""
    figures = dict.fromkeys(("plain_swim", "lifeguard"), 0.0)
    for each in range(seed, seed + seeds):
        for name in figures:
            figures[name] += experiments.false_deaths(
                each, nodes, 180, lifeguard=name == "lifeguard"
            )
    _show(figures)


@main.command()
@_seed
@_nodes
@click.option("--replicas", type=click.IntRange(1, 8), default=2, show_default=True)
def placement(seed: int, nodes: int, replicas: int) -> None:
    """Measure the balance of a million keys, and the part that one more member moves."""
    _show(experiments.balance(seed, nodes, 1_000_000, replicas))


@main.command()
@_seed
@_nodes
@click.option("--blocks-per-s", type=click.IntRange(64, 20_000), default=1000, show_default=True)
def directory(seed: int, nodes: int, blocks_per_s: int) -> None:
    """Measure traffic, staleness and hops of the directory."""
    _show(experiments.directory_costs(seed, nodes, blocks_per_s))


@main.command()
@_seed
@_nodes
@click.option("--keys", type=click.IntRange(10, 1 << 16), default=6250, show_default=True)
def calls(seed: int, nodes: int, keys: int) -> None:
    """Count the requests of a long MATCH, and of a repair and a DELETE of 1,024 keys."""
    _show(scale.long_calls(seed, nodes, keys))


@main.command()
@_seed
@click.option("--nodes", type=click.IntRange(3, 9999), default=3, show_default=True)
@click.option("--blocks", type=click.IntRange(4096, 1 << 27), default=8_000_000, show_default=True)
def join(seed: int, nodes: int, blocks: int) -> None:
    """Count the misses and the moved entries while a member joins beside a large one."""
    _show(scale.join(seed, nodes, blocks))


@main.command()
@_seed
@click.option("--entries", type=click.IntRange(8192), default=12_800_000, show_default=True)
def death(seed: int, entries: int) -> None:
    """Measure the longest step of homes with so many entries, before and after a death."""
    _show(scale.death(seed, entries))


@main.command()
@_seed
@_nodes
@click.argument("path", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--requests", type=click.IntRange(1), help="The first so many.  [default: all]")
@click.option("--speed", type=click.FloatRange(1e-3, 1e6), default=30, show_default=True)
def trace(seed: int, nodes: int, path: Path, requests: int | None, speed: float) -> None:
    """Compare a trace's hits with those of a perfect directory; it runs SPEED times as fast."""
    _show(scale.replay(seed, nodes, islice(read_trace(path), requests), speed))


if __name__ == "__main__":
    gc.set_threshold(200_000, 100, 100)  # a large world has millions of objects that stay
    main()
