"""``kvlane customer``: name the customers of ``tenant_by_salt`` without their salts."""

from __future__ import annotations

import sys

import click

from kvlane.base.text.plain_text import plain_text
from kvlane.customers import customer_id, customer_name
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace

_MOST_LINE_BYTES = 1 << 16


@click.command()
@click.option("--tenant", default="", help="The engines' setting of that name.")
def customer(tenant: str) -> None:
    """Print the name of the customer of each cache_salt on standard input, one for each line.

    The section tenants, `kvlane clear --tenant` and `kvlane keys` take such a name. It keeps the
    salt out of settings, status and logs.
    """
    if tenant:
        Namespace(name=tenant)
    lines = sys.stdin.buffer
    while line := lines.readline(_MOST_LINE_BYTES + 1):
        salt = line.rstrip(b"\r\n").decode(errors="surrogateescape")
        if not salt or len(line) > _MOST_LINE_BYTES:
            raise ConfigError("a line is empty or longer than 64 KiB; write one salt on each")
        click.echo(plain_text(customer_name(tenant, customer_id(tenant, salt))))
