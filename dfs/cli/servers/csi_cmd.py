"""`dfs csi`, which runs the CSI driver for Kubernetes."""

import contextlib
import os
from functools import partial
from pathlib import Path

import click

from dfs.cli.common.invocation import Interrupted, cluster_file, cluster_option, run_async
from dfs.errors import ConfigError
from dfs.system.extras import extra_advice


@click.command()
@cluster_option
@click.option(
    "--endpoint",
    required=True,
    envvar="CSI_ENDPOINT",
    metavar="unix:///PATH",
    help="The socket to listen on.  [env: CSI_ENDPOINT]",
)
@click.option(
    "--node-id",
    envvar="NODE_NAME",
    metavar="NAME",
    help="The name of this machine in Kubernetes.  [default: the host name; env: NODE_NAME]",
)
@click.option(
    "--zone",
    default="",
    help="The zone of this machine.  [default: the zone that the cluster map gave this machine on "
    "first use]",
)
@click.option(
    "--mounts",
    type=click.Path(path_type=Path),
    metavar="SOCKET",
    help="The socket of the mount service on this machine.  [default: /run/dfs/mounts.sock]",
)
@click.option(
    "--max-volumes",
    type=click.IntRange(0, 2**31 - 1),  # Kubernetes stores an int32
    envvar="DFS_MAX_VOLUMES",
    metavar="N",
    help="The number of volumes that Kubernetes may schedule onto this machine; 0 means no "
    "limit.  [default: what fits into the memory of the mount service; env: DFS_MAX_VOLUMES]",
)
@click.option(
    "--oversized-claims",
    type=click.Choice(["allow", "warn", "refuse"]),
    default="allow",
    show_default=True,
    help="What to do about a claim that is created or expanded beyond the size of the whole "
    "cluster. `warn` records a Kubernetes event, with the service account of the pod.",
)
@click.option(
    "--restore-claims",
    is_flag=True,
    help="Fill each new claim from the backup or the past time that its annotations name. The "
    "driver reads them with the service account of the pod.",
)
@click.option(
    "--restore-from",
    default="",
    metavar="TARGET/POLICY",
    help="Also fill each new claim from the newest backup of its namespace and name in this folder "
    "of a lost cluster. It implies --restore-claims.",
)
@click.option(
    "--cluster-name",
    metavar="NAME",
    help="The name of this Kubernetes cluster among those that use the same dfs. Claims are "
    "restored only from claims of the same cluster. An empty name refuses all restores.",
)
def csi(
    cluster_path: str | None,
    endpoint: str,
    node_id: str | None,
    zone: str,
    mounts: Path | None,
    max_volumes: int | None,
    oversized_claims: str,
    restore_claims: bool,
    restore_from: str,
    cluster_name: str | None,
) -> None:
    """Run the Container Storage Interface (CSI) driver for Kubernetes.

    One process serves all CSI services. The driver asks `dfs mount-service` on the same machine
    to create mounts, so mounts keep running when the driver stops. It needs the extra `csi`
    (see docs/install.md#extras).

    \b
    Example:
      dfs csi --endpoint unix:///csi/csi.sock
    """
    try:
        from dfs.csi.driver import run
        from dfs.csi.node import NodeLocation
    except ModuleNotFoundError as e:
        if (e.name or "").partition(".")[0] not in ("grpc", "google"):
            raise
        raise ConfigError(f"the driver needs gRPC: {extra_advice('csi')}") from e
    from dfs.admin.backups.targets import normalize_target
    from dfs.base.clock import SystemClock
    from dfs.csi.oversized import OversizePolicy
    from dfs.csi.restores.filling import ClaimRestores
    from dfs.kubernetes.api import ApiServerClient
    from dfs.kubernetes.claim_events import warn_oversized
    from dfs.kubernetes.claims import ApiClaims
    from dfs.mountservice.client import SOCKET
    from dfs.system.logs import start_logging

    start_logging(os.environ.get("DFS_LOG", "info"))
    place = NodeLocation(node_id or os.uname().nodename, zone, max_volumes=max_volumes)
    warn = None
    if oversized_claims == "warn":
        warn = partial(warn_oversized, ApiServerClient.in_pod(), SystemClock())
    oversize = OversizePolicy(refuse=oversized_claims == "refuse", warn=warn)
    restores = None
    if restore_claims or restore_from:
        claims = ApiClaims(ApiServerClient.in_pod(), SystemClock())
        folder = restore_from and normalize_target(restore_from)
        restores = ClaimRestores(
            claims, folder, "" if cluster_name is None else cluster_name or None
        )
    file = cluster_file(cluster_path)
    with contextlib.suppress(Interrupted):  # a signal is the normal way to stop
        run_async(run, endpoint, file, mounts or Path(SOCKET), place, oversize, restores)
