"""``make demo-cluster``: four agents serve one workload, and one is killed in the middle."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import click

from kvlane.errors import KvlaneError
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.cluster.replay import BLOCK_BYTES, PARTS, ClusterReplay
from kvlane_tools.command_line.cluster import cluster as cluster_command
from kvlane_tools.replay.workload import Workload
from kvlane_tools.report.terminal import terminal_text

_AGENTS = 4
_SECONDS = 16


@click.command()
@click.argument("trace", required=False, type=click.Path(dir_okay=False, path_type=Path))
@click.option("--requests", type=click.IntRange(PARTS), default=2000, show_default=True)
def main(trace: Path | None, requests: int) -> None:
    """Replay TRACE, or synthetic chat, over a cluster; exit 1 for a wrong byte or a late call."""
    try:
        with ExitStack() as undo:
            is_right = _demonstrate(Workload(trace, requests, 0), undo)
    except KvlaneError as error:
        raise click.ClickException(str(error)) from error
    raise click.exceptions.Exit(0 if is_right else 1)


def _demonstrate(workload: Workload, undo: ExitStack) -> bool:
    click.echo(f"{workload.total:,} requests go round {_AGENTS} agents; one is killed halfway")
    sizes = (f"--block-bytes={BLOCK_BYTES}", "--capacity=256MiB")
    cluster = undo.enter_context(closing(LocalCluster(*sizes, "--set=cluster.network=local")))
    victim, witness, *_ = agents = [cluster.add() for _ in range(_AGENTS)]
    cluster.settle()
    replay = ClusterReplay(agents, undo)

    def kill() -> str:
        replay.retire(victim)
        victim.kill()
        return "one agent killed"

    replay.run(workload, _SECONDS, {PARTS // 2: kill})
    click.echo(terminal_text(replay.table()))
    click.echo("alone: the same agents without a cluster; ideal: one endless cache")
    cluster.settle()
    for command in ("members", "status"):
        click.echo(f"\n$ kvlane cluster {command}")
        cluster_command([command, f"--target={witness.control}"], standalone_mode=False)
    is_right, line = replay.verdict()
    click.echo(f"\n{line}")
    return is_right


if __name__ == "__main__":
    main()
