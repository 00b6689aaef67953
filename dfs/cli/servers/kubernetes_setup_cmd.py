"""`dfs kubernetes-setup`, which runs the setup controller of the Helm chart."""

import os
from pathlib import Path

import click


@click.command("kubernetes-setup")
@click.option("--namespace", required=True, help="The namespace of the daemons.")
@click.option(
    "--ready-file",
    required=True,
    type=click.Path(path_type=Path, dir_okay=False),
    help="Create this file when the cluster is set up, for a readiness probe.",
)
@click.option(
    "--zone-label",
    default="topology.kubernetes.io/zone",
    show_default=True,
    help="The label that gives the zone of a node.",
)
@click.option(
    "--host-path",
    default="",
    metavar="DIRECTORY",
    help="Keep the data of daemons whose claims have no storage class in this host directory.",
)
@click.option(
    "--existing-secret",
    default="",
    metavar="NAME",
    help="Take the cluster's identity from this Secret instead of creating one.",
)
@click.option("--cluster-domain", default="", help="The DNS domain that follows .svc in addresses.")
def kubernetes_setup(
    ready_file: Path,
    namespace: str,
    zone_label: str,
    host_path: str,
    existing_secret: str,
    cluster_domain: str,
) -> None:
    """Set a cluster up inside Kubernetes.

    The Helm chart runs this command in a pod. It creates the cluster's identity and system volume
    once, provides host directories, and adds daemons when Kubernetes gains nodes. It runs until
    it is interrupted, and volumes keep working without it.

    \b
    Example:
      dfs kubernetes-setup --namespace dfs --ready-file /tmp/ready
    """
    from dfs.kubernetes.api import ApiServerClient
    from dfs.kubernetes.controller import SetupController, SetupOptions
    from dfs.system.logs import start_logging

    api = ApiServerClient.in_pod()
    start_logging(os.environ.get("DFS_LOG", "info"))
    options = SetupOptions(namespace, zone_label, host_path, existing_secret, cluster_domain)
    SetupController(api, options).run(ready_file)
