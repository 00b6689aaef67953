"""The options that the rotations of user and operator credentials share."""

import click

from dfs.cli.common.units import SecondsType

wait_for_clients_option = click.option(
    "--wait",
    type=SecondsType(),
    default="5m",
    show_default=True,
    help="How long the clients may take to get the new credential.",
)
force_rotation_option = click.option(
    "-f",
    "--force",
    is_flag=True,
    help="Revoke the old credential at once, even if that cuts off running clients. Use this if it "
    "has leaked.",
)


def check_rotation_options(*, keep_old: bool, force: bool) -> None:
    """Raise a usage error if the options contradict each other."""
    if keep_old and force:
        raise click.UsageError("--keep-old and --force cannot be used together")
