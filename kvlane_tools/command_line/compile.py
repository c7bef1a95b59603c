"""``kvlane compile``: compile kernels now, so that no later start has to."""

from __future__ import annotations

import click

from kvlane.jit import catalogue, folder, shipped
from kvlane.jit.ahead import compile_sets


@click.command("compile", epilog=f"Sets: {', '.join(catalogue.sets())}.")
@click.argument("names", nargs=-1, type=click.Choice(list(catalogue.sets())), metavar="[SET]...")
def compile_kernels(names: tuple[str, ...]) -> None:
    """Compile all kernels, or some sets of them, for an image or a CI cache.

    The last line names the folder that holds them; KVLANE_CACHE_DIR moves it.
    """
    if not compile_sets(names or catalogue.sets()):
        raise click.exceptions.Exit(1)
    if folder.has_lost_entries():
        raise click.ClickException("the kernels were not kept; set KVLANE_CACHE_DIR")
    click.echo(shipped.folder() or folder.wanted())
