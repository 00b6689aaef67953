"""The options and the main loop that `dfs s3 serve` and `dfs kv serve` share."""

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict, Unpack

import click

from dfs.cli.common.invocation import Interrupted, interruptible, quorum_timeout, run_async

if TYPE_CHECKING:
    from ssl import SSLContext


_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)


class _PlainListenOptions(TypedDict):
    """The options that become settings without a conversion."""

    behind_proxy: bool
    audit_log: Path | None
    max_requests: int


class ListenOptions(_PlainListenOptions):
    """The values of the options that `gateway_options` adds."""

    listen: str
    tls_cert: Path | None
    tls_key: Path | None
    metrics: str | None


class ListenFields(_PlainListenOptions):
    """The arguments of `ListenSettings`."""

    host: str
    port: int
    tls: "SSLContext | None"
    metrics: tuple[str, int] | None
    timeout: float


def gateway_options[F: Callable[..., object]](
    port: int, audited: str, overloaded: str
) -> Callable[[F], F]:
    """Add the options. The help says what is `audited`, and the answer when `overloaded`."""
    options = (
        click.option(
            "--listen",
            default=f"127.0.0.1:{port}",
            show_default=True,
            metavar="[HOST:]PORT",
            help="The address to listen on. Any host but loopback needs --tls-cert or "
            "--behind-proxy.",
        ),
        click.option("--tls-cert", type=_FILE, help="Serve HTTPS with this PEM certificate chain."),
        click.option(
            "--tls-key", type=_FILE, help="The private key.  [default: in the certificate file]"
        ),
        click.option("--behind-proxy", is_flag=True, help="A reverse proxy terminates TLS."),
        click.option("--metrics", metavar="[HOST:]PORT", help="Serve /metrics and /healthz here."),
        click.option(
            "--audit-log",
            type=click.Path(dir_okay=False, path_type=Path),
            help=f"Append {audited} to this file.",
        ),
        click.option(
            "--max-requests",
            type=click.IntRange(min=1),
            default=256,
            show_default=True,
            metavar="N",
            help=f"Answer {overloaded} while this many requests are in progress.",
        ),
    )

    def add(command: F) -> F:
        for option in reversed(options):
            command = option(command)
        return command

    return add


def settings_fields(
    listen: str,
    tls_cert: Path | None,
    tls_key: Path | None,
    metrics: str | None,
    **others: Unpack[_PlainListenOptions],
) -> ListenFields:
    """The fields of `ListenSettings` for the values of the options. Raises `ConfigError`."""
    from dfs.daemon.metrics import parse_listen
    from dfs.system.network.listen_options import listen_address, load_tls

    host, port = listen_address(listen)
    return {
        **others,
        "host": host,
        "port": port,
        "tls": load_tls(tls_cert, tls_key),
        "metrics": parse_listen(metrics) if metrics else None,
        "timeout": quorum_timeout(),
    }


def run_gateway(
    title: str, serving: contextlib.AbstractAsyncContextManager[str], *, to_stderr: bool = False
) -> None:
    """Enter `serving`, print its URL, and leave it after a signal."""
    import trio

    from dfs.system.logs import start_logging

    async def work() -> None:
        async with serving as url:
            click.echo(f"{title} is at {url}", err=to_stderr)
            with contextlib.suppress(Interrupted), interruptible():
                await trio.sleep_forever()

    start_logging(os.environ.get("DFS_LOG", "info"))
    with contextlib.suppress(Interrupted):  # a signal is the normal way to stop
        run_async(work)
