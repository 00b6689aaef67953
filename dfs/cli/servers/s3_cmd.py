"""`dfs s3 serve`, the S3 gateway."""

import contextlib
import importlib.util
import os
from pathlib import Path

import click

from dfs.cli.common.invocation import (
    Interrupted,
    cluster_file,
    cluster_option,
    interruptible,
    quorum_timeout,
    run_async,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.errors import ConfigError
from dfs.system.extras import extra_advice

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.group(cls=CommandGroup)
def s3() -> None:
    """Serve volumes as S3 buckets."""


@s3.command()
@cluster_option
@click.option(
    "--listen",
    default="127.0.0.1:9000",
    show_default=True,
    metavar="[HOST:]PORT",
    help="The address to listen on. Any host but loopback needs --tls-cert or --behind-proxy.",
)
@click.option("--tls-cert", type=_FILE, help="Serve HTTPS with this PEM certificate chain.")
@click.option("--tls-key", type=_FILE, help="The private key.  [default: in the certificate file]")
@click.option("--behind-proxy", is_flag=True, help="A reverse proxy terminates TLS.")
@click.option("--metrics", metavar="[HOST:]PORT", help="Serve /metrics and /healthz here.")
@click.option(
    "--audit-log",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Append refused requests, and created and deleted buckets, to this file.",
)
@click.option(
    "--region",
    default="us-east-1",
    show_default=True,
    metavar="NAME",
    help="The region that buckets report.",
)
@click.option(
    "--max-requests",
    type=click.IntRange(min=1),
    default=256,
    show_default=True,
    metavar="N",
    help="Answer 503 SlowDown while this many requests are in progress.",
)
def serve(
    cluster_path: str | None,
    listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    behind_proxy: bool,
    metrics: str | None,
    audit_log: Path | None,
    region: str,
    max_requests: int,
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
    import trio

    from dfs.daemon.metrics import parse_listen
    from dfs.s3.server import serving
    from dfs.s3.settings import GatewaySettings
    from dfs.system.listen_options import listen_address, load_tls
    from dfs.system.logs import start_logging

    host, port = listen_address(listen)
    settings = GatewaySettings(
        host=host,
        port=port,
        tls=load_tls(tls_cert, tls_key),
        behind_proxy=behind_proxy,
        metrics=parse_listen(metrics) if metrics else None,
        audit_log=audit_log,
        region=region,
        max_requests=max_requests,
        timeout=quorum_timeout(),
    )

    async def work() -> None:
        async with serving(cluster_file(cluster_path), settings) as url:
            click.echo(f"The S3 gateway is at {url}")
            with contextlib.suppress(Interrupted), interruptible():
                await trio.sleep_forever()

    start_logging(os.environ.get("DFS_LOG", "info"))
    with contextlib.suppress(Interrupted):  # a signal is the normal way to stop
        run_async(work)
