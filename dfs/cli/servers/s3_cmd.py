"""`dfs s3 serve`, the S3 gateway."""

import importlib.util
from typing import Any

import click

from dfs.cli.common.invocation import cluster_file, cluster_option
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.servers.gateway_options import gateway_options, run_gateway, settings_fields
from dfs.errors import ConfigError
from dfs.system.extras import extra_advice


@click.group(cls=CommandGroup)
def s3() -> None:
    """Serve volumes as S3 buckets."""


@s3.command()
@cluster_option
@gateway_options(9000, "refused requests, and created and deleted buckets,", "503 SlowDown")
@click.option(
    "--region",
    default="us-east-1",
    show_default=True,
    metavar="NAME",
    help="The region that buckets report.",
)
def serve(cluster_path: str | None, region: str, **options: Any) -> None:
    """Run an S3 gateway.

    A bucket is a volume, and a key is a path in it. Clients sign their requests with keys from
    `dfs user key add`. The command runs until it is interrupted, and then lets running requests
    finish. It needs operator access and the extra `s3` (see docs/install.md#extras).

    \b
    Examples:
      dfs s3 serve
      dfs s3 serve --listen 0.0.0.0:9000 --tls-cert cert.pem --tls-key key.pem
    """
    if importlib.util.find_spec("awscrt") is None:
        raise ConfigError(f"the S3 gateway needs awscrt: {extra_advice('s3')}")
    from dfs.s3.server import serving
    from dfs.s3.settings import GatewaySettings

    settings = GatewaySettings(region=region, **settings_fields(**options))
    run_gateway("The S3 gateway", serving(cluster_file(cluster_path), settings))
