"""Compare an agent's predicted hit rates with real agents of half and twice its capacity.

python -m tests.soak.hit_curve TRACE
"""

import sys

import click

from tests.support.agent.replays import BLOCK_BYTES, replay, status_of
from tests.support.agent_process import AgentProcess


@click.command()
@click.argument("trace", type=click.Path(exists=True, dir_okay=False))
@click.option("--blocks", default="4000,8000,16000,32000,64000", help="Capacities that double.")
@click.option("--points", default=3.0, help="The largest error that passes.")
def main(trace, blocks, points):
    """Replay TRACE at each capacity, and judge the predictions for its neighbours."""
    real, predicted = {}, {}
    for capacity in map(int, blocks.split(",")):
        with AgentProcess(f"--capacity={capacity * BLOCK_BYTES}", "--policy=lru") as agent:
            replay(agent, trace, "--concurrency=1")
            status = status_of(agent)
        real[capacity], predicted[capacity] = status["hit_rate"], status["hit_curve"]["hit_rates"]
    worst = 0.0
    for capacity, rates in predicted.items():
        for factor in (each for each in (0.5, 2) if capacity * each in real):
            rate, exact = rates[str(factor)], real[capacity * factor]
            worst = max(worst, 100 * abs(rate - exact))
            click.echo(f"{capacity} blocks x {factor}: predicted {rate:.1%}, real {exact:.1%}")
    click.echo(f"largest error: {worst:.1f} points")
    sys.exit(worst > points)


if __name__ == "__main__":
    main()
