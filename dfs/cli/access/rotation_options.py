"""The option that the rotations of user and operator credentials share."""

import click

from dfs.cli.common.units import SecondsType

wait_for_clients_option = click.option(
    "--wait",
    type=SecondsType(),
    default="5m",
    show_default=True,
    help="How long the clients may take to get the new credential.",
)
