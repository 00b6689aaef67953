"""`dfs csi`: the driver that gives volumes to Kubernetes."""

import contextlib
import os
from pathlib import Path

import click

from dfs.cli.context import Interrupted, cluster_file, cluster_option
from dfs.cli.context import run as run_async
from dfs.errors import ConfigError


@click.command()
@cluster_option
@click.option(
    "--endpoint",
    required=True,
    envvar="CSI_ENDPOINT",
    metavar="unix:///PATH",
    help="The socket to answer at.  [env: CSI_ENDPOINT]",
)
@click.option(
    "--node-id",
    envvar="NODE_NAME",
    metavar="NAME",
    help="What the orchestrator calls this machine.  [default: its host name; env: NODE_NAME]",
)
@click.option("--zone", default="", help="Of this machine.  [default: as the map said at first]")
@click.option(
    "--mounts",
    type=click.Path(path_type=Path),
    metavar="SOCKET",
    help="Of this machine's mount service.  [default: /run/dfs/mounts.sock]",
)
def csi(
    cluster_path: str | None, endpoint: str, node_id: str | None, zone: str, mounts: Path | None
) -> None:
    """Answer calls of the Container Storage Interface, for all of its services.

    Mounts are made by the machine's mount service, and go on when the driver ends.
    """
    try:
        from dfs.csi.driver import run
        from dfs.csi.node import Place
    except ModuleNotFoundError as e:
        if (e.name or "").partition(".")[0] not in ("grpc", "google"):
            raise
        raise ConfigError("the driver needs gRPC: pip install 'dfs[csi]'") from e
    from dfs.logs import start_logging
    from dfs.mountservice.client import SOCKET

    start_logging(os.environ.get("DFS_LOG", "info"))
    place = Place(node_id or os.uname().nodename, zone)
    with contextlib.suppress(Interrupted):  # that is how it is to end
        run_async(run, endpoint, cluster_file(cluster_path), mounts or Path(SOCKET), place)
