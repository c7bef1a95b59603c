"""Options that several subcommands share."""

from __future__ import annotations

from pathlib import Path

import click

from dpu_agent.base.tier_sizes import HOTTER_POLICY

FILE = click.Path(dir_okay=False, path_type=Path)
COUNT = click.IntRange(min=1)

as_json = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of tables.")
config = click.option(
    "--config",
    "path",
    type=FILE,
    help="The agent's YAML file.  [default: KVLANE_CONFIG, changed by KVLANE_SET]",
)
tls_directory = click.option(
    "--tls-directory",
    default="",
    metavar="DIRECTORY",
    show_default=False,
    help="Use mutual TLS with the ca.pem, cert.pem and key.pem in this directory.",
)
report = click.option("--report", type=FILE, help="Write an HTML report to this file.")
requests = click.option("--requests", "limit", type=COUNT, help="Stop after this many requests.")
policy = click.option(
    "--policy",
    "policies",
    multiple=True,
    metavar="[TIER=]NAME",
    help=f"Eviction policy of TIER, or of the lowest tier.  [default: {HOTTER_POLICY}]",
)
save_answers = click.option(
    "--save-answers",
    type=click.Choice(["auto", "always", "never"]),
    default="auto",
    help="The answers that are stored. auto omits those that later prompts drop, as vLLM's "
    "connector does.",
)
compared = click.option(
    "--policies",
    "compared",
    default="all",
    help="Policies to compare in the lowest tier, separated by commas; all includes Belady's "
    "optimum and the unbounded cache.",
)
