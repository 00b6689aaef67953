"""`dfs dashboard`, which serves the web dashboard, and `dfs dashboard login`."""

import contextlib
import importlib.util
import os
from pathlib import Path

import click

from dfs.cli.common.invocation import (
    Interrupted,
    cluster_file,
    cluster_option,
    echo_json,
    json_option,
    run_async,
)
from dfs.cli.common.spellings import CommandGroup
from dfs.errors import ConfigError
from dfs.system.extras import extra_advice

DEFAULT_ADDRESS = "127.0.0.1:8480"
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


@click.group(cls=CommandGroup, invoke_without_command=True)
@cluster_option
@click.option(
    "--listen",
    default=DEFAULT_ADDRESS,
    show_default=True,
    metavar="[HOST:]PORT",
    help="The address to listen on. Any host but loopback needs --tls-cert or --behind-proxy.",
)
@click.option(
    "--url",
    envvar="DFS_DASHBOARD_URL",
    default="",
    metavar="URL",
    help="The address that browsers use.  [default: from --listen; env: DFS_DASHBOARD_URL]",
)
@click.option("--tls-cert", type=_FILE, help="Serve HTTPS with this PEM certificate chain.")
@click.option("--tls-key", type=_FILE, help="The private key.  [default: in the certificate file]")
@click.option("--behind-proxy", is_flag=True, help="A reverse proxy at --url terminates TLS.")
@click.option(
    "--metrics-token-file",
    type=_FILE,
    help="Serve /metrics and /sd to clients that send the bearer token in this file.",
)
@click.option("--no-link", is_flag=True, help="Print no login link. Use this if output is logged.")
def dashboard(
    cluster_path: str | None,
    listen: str,
    url: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    behind_proxy: bool,
    metrics_token_file: Path | None,
    no_link: bool,
) -> None:
    """Serve the web dashboard, or get a link to log in to it.

    The dashboard shows health checks, load, nodes, volumes and files. The command prints a link
    that logs one browser in as an operator, and runs until it is interrupted. It needs operator
    access and the extra `dashboard` (see docs/install.md#extras).

    \b
    Examples:
      dfs dashboard
      dfs dashboard --behind-proxy --url https://dfs.example.com --no-link
    """
    if click.get_current_context().invoked_subcommand:
        return
    for package in ("hypercorn", "jinja2", "starlette"):
        if importlib.util.find_spec(package) is None:
            raise ConfigError(f"the dashboard needs {package}: {extra_advice('dashboard')}")
    from dfs.dashboard.server import run
    from dfs.dashboard.settings import DashboardSettings, login_link
    from dfs.system.logs import start_logging

    settings = DashboardSettings.from_options(
        listen, url, tls_cert, tls_key, metrics_token_file, behind_proxy=behind_proxy
    )

    def announce(address: str, token: bytes) -> None:
        click.echo(f"The dashboard is at {address}. `dfs dashboard login` prints a login link.")
        if not no_link:
            click.echo("This link logs in as an operator. It works once, within 10 minutes:")
            click.echo(f"  {login_link(address, token)}")

    start_logging(os.environ.get("DFS_LOG", "info"))
    with contextlib.suppress(Interrupted):  # a signal is the normal way to stop
        run_async(run, cluster_file(cluster_path), settings, announce)


@dashboard.command()
@cluster_option
@json_option
@click.option(
    "--url",
    metavar="URL",
    help="The address of the dashboard.  "
    f"[default: http://{DEFAULT_ADDRESS}; env: DFS_DASHBOARD_URL]",
)
@click.pass_context
def login(ctx: click.Context, cluster_path: str | None, as_json: bool, url: str | None) -> None:
    """Print a link that logs a browser in to a running dashboard.

    The link works once, within 10 minutes. The browser gets the rights of the credential with
    which you run this command, and loses them when that credential is revoked.

    \b
    Example:
      dfs --cluster alice.dfs dashboard login --url https://dfs.example.com
    """
    from dfs.auth.tickets import LIFETIME
    from dfs.client.diagnosis import reached
    from dfs.dashboard.logins import request_ticket
    from dfs.dashboard.settings import login_link, parse_origin

    outer = ctx.parent.params if ctx.parent else {}
    address = parse_origin(url or outer.get("url") or f"http://{DEFAULT_ADDRESS}")
    file = cluster_file(cluster_path or outer.get("cluster_path"))

    async def work() -> bytes:
        async with reached(file) as cluster:
            return await request_ticket(cluster)

    link = login_link(address, run_async(work))
    if as_json:
        echo_json({"link": link, "valid_seconds": LIFETIME})
    else:
        click.echo(link)
