"""``kvlane certs``: make an authority and certificates for a test set-up."""

from __future__ import annotations

from pathlib import Path

import click

from kvlane.base.text.plain_text import plain_text
from kvlane.control.tls import DEFAULT_DAYS, make_certificates


@click.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
@click.option("--agent", "agents", multiple=True, metavar="HOST", help="An agent's name or IP.")
@click.option("--host", "hosts", multiple=True, metavar="NAME", help="A host, which gets data.")
@click.option(
    "--operator", "operators", multiple=True, metavar="NAME", help="An operator, who administers."
)
@click.option("--days", default=DEFAULT_DAYS, type=click.IntRange(1, 3650), help="Lifetime.")
def certs(
    folder: Path,
    agents: tuple[str, ...],
    hosts: tuple[str, ...],
    operators: tuple[str, ...],
    days: int,
) -> None:
    """Write the TLS directories FOLDER/agent and FOLDER/NAME; the options can be repeated.

    A later call adds or renews certificates with the same authority. FOLDER/authority has the key
    that signs them: give it to no agent and no host.
    """
    if not (agents or hosts or operators):
        raise click.UsageError(
            "no certificate is asked for; give --agent HOST, --host NAME or --operator NAME"
        )
    for identity, directory in make_certificates(folder, agents, hosts, days, operators).items():
        click.echo(plain_text(f"{directory}: {identity}"))
