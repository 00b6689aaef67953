"""`dfs s3 serve`, the S3 gateway."""

import importlib.util
from functools import partial
from pathlib import Path
from typing import Unpack

import click

from dfs.base.sizes import MAX_LIMIT, parse_bytes
from dfs.cli.common.invocation import cluster_file, cluster_option
from dfs.cli.common.spellings import CommandGroup
from dfs.cli.servers.gateway_options import (
    ListenOptions,
    gateway_options,
    run_gateway,
    settings_fields,
)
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
@click.option(
    "--domain",
    "domains",
    multiple=True,
    metavar="NAME",
    help="Accept buckets in host names of the form BUCKET.NAME. Can be repeated.  "
    "[default: localhost and s3.localhost, unless --behind-proxy is given]",
)
@click.option(
    "--cors-origin",
    "origins",
    multiple=True,
    metavar="ORIGIN",
    help="Let web pages from this origin, or from all with *, send requests. Can be repeated.",
)
@click.option(
    "--owner",
    default="0:0",
    show_default=True,
    metavar="UID:GID",
    help="The owner of new files and directories.",
)
@click.option(
    "--umask",
    default="077",
    show_default=True,
    metavar="MASK",
    help="The permissions that new files and directories do not get. With 022, all users of a "
    "mount can read the uploads.",
)
@click.option(
    "--access-log",
    type=click.Path(dir_okay=False, allow_dash=True, path_type=Path),
    help="Append a JSON line for each request to this file, or to standard output with -.",
)
@click.option(
    "--cache-size",
    default="384MiB",
    show_default=True,
    metavar="SIZE",
    help="The memory for the caches of all buckets and workers together.",
)
@click.option(
    "--workers",
    type=click.IntRange(1, 64),
    default=1,
    show_default=True,
    metavar="N",
    help="The number of processes that serve requests. Each can use about one core.",
)
def serve(
    cluster_path: str | None,
    domains: tuple[str, ...],
    origins: tuple[str, ...],
    workers: int,
    region: str,
    owner: str,
    umask: str,
    access_log: Path | None,
    cache_size: str,
    **options: Unpack[ListenOptions],
) -> None:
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
    from dfs.gateway.workers import forked_workers
    from dfs.s3.access_log import STANDARD_OUTPUT
    from dfs.s3.cors import parse_origin
    from dfs.s3.server import serving
    from dfs.s3.settings import GatewaySettings, parse_owner, parse_umask

    if not domains and not options["behind_proxy"]:  # a proxy may itself be called NAME.localhost
        # The second is a common name for a gateway. SDKs put no bucket as short as `s3` in a host.
        domains = ("localhost", "s3.localhost")
    settings = GatewaySettings(
        domains=tuple(name.lower().removesuffix(".") for name in domains),
        cors_origins=tuple(map(parse_origin, origins)),
        owner=parse_owner(owner),
        umask=parse_umask(umask),
        cache_size=parse_bytes(cache_size) or MAX_LIMIT,
        region=region,
        access_log=access_log,
        **settings_fields(**options),
    )
    serving_in = partial(serving, cluster_file(cluster_path), settings)
    with forked_workers(workers, serving_in) as group:
        only_json = settings.access_log == STANDARD_OUTPUT
        run_gateway("The S3 gateway", serving_in(group), to_stderr=only_json)
