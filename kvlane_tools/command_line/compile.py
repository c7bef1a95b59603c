"""``kvlane compile``: compile kernels now, so that no later start has to."""

from __future__ import annotations

import click

from kvlane.kernels.jit import catalogue, folder, shipped
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.jit.shipping import common_sets, unloadable


@click.command("compile", epilog=f"Sets: {', '.join(catalogue.sets())}.")
@click.argument("names", nargs=-1, type=click.Choice(list(catalogue.sets())), metavar="[SET]...")
@click.option(
    "--check", is_flag=True, help="Compile nothing; fail unless the kernels came with the package."
)
def compile_kernels(names: tuple[str, ...], check: bool = False) -> None:
    """Compile all kernels, or some sets of them, for an image or a CI cache.

    The last line names the folder that holds them; KVLANE_CACHE_DIR moves it.
    """
    wanted = set(names or (common_sets() if check else catalogue.sets()))
    if check and (lacking := unloadable(wanted)):
        which = f"whole kernels for {', '.join(lacking)}" if shipped.sets() else "compiled kernels"
        raise click.ClickException(
            f"{shipped.misfit() or f'the package lacks {which}'}; run `kvlane compile` to fill the "
            "cache, or build again with `pip install -v --no-cache-dir --force-reinstall "
            "--no-deps .`, which prints a failure of compiling"
        )
    if not compile_sets(wanted):
        raise click.exceptions.Exit(1)
    if folder.has_lost_entries():
        raise click.ClickException("the kernels were not kept; set KVLANE_CACHE_DIR")
    click.echo(shipped.folder() if wanted.issubset(shipped.sets()) else folder.wanted())
