"""`dfs kubernetes-failover`, which runs the failover controller."""

import os
from functools import partial
from pathlib import Path

import click

from dfs.cli.common.invocation import cluster_file, cluster_option
from dfs.system import inputs


@click.command("kubernetes-failover")
@click.option("--automatic", is_flag=True, help="Also delete pods that have no annotation.")
@click.option(
    "--automatic-if",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help='As --automatic, while this file contains "true".',
)
@click.option(
    "--claims-only",
    is_flag=True,
    help="Fence only the volumes of claims, because other machines use the cluster too.",
)
@cluster_option
def kubernetes_failover(
    automatic: bool, automatic_if: Path | None, claims_only: bool, cluster_path: str | None
) -> None:
    """Move pods off lost Kubernetes nodes.

    The Helm chart runs this command in pods. It fences a node that is lost or has the
    out-of-service taint. It deletes the pods of a lost node, and pods with a fenced mount, if they
    have the annotation csi.dfs/failover="true". It runs until it is interrupted.

    \b
    Example:
      dfs kubernetes-failover --automatic
    """
    import trio

    from dfs.base.clock import SystemClock
    from dfs.client.diagnosis import reached
    from dfs.kubernetes.api import ApiServerClient
    from dfs.kubernetes.failover.controller import FailoverController, FailoverOptions
    from dfs.kubernetes.failover.requests import FailoverRequests
    from dfs.system.logs import start_logging

    def is_automatic() -> bool:
        if automatic or automatic_if is None:
            return automatic
        try:
            return inputs.read_file(automatic_if, inputs.SETTING).strip() == b"true"
        except FileNotFoundError:
            return False

    clock = SystemClock()
    requests = FailoverRequests(ApiServerClient.in_pod(), clock)
    connect = partial(reached, cluster_file(cluster_path), name="dfs kubernetes-failover")
    start_logging(os.environ.get("DFS_LOG", "info"))
    controller = FailoverController(requests, FailoverOptions(is_automatic, claims_only), clock)
    trio.run(controller.run, connect)
