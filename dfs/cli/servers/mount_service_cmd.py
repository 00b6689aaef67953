"""`dfs mount-service`, which runs the mount service for Docker and Kubernetes."""

import os
from functools import partial
from pathlib import Path

import click

from dfs.cli.common.invocation import cluster_file, cluster_option
from dfs.cli.common.units import MebibytesType
from dfs.cli.volumes.mount_cmd import disk_cache_options
from dfs.errors import ConfigError
from dfs.mounts.mount_options import to_arguments

_PATH = click.Path(path_type=Path)


@click.command("mount-service")
@cluster_option
@click.option(
    "--socket",
    "sockets",
    multiple=True,
    type=_PATH,
    default=["/run/dfs/mounts.sock"],
    show_default=True,
    help="Listen on this socket. Only root and the user of the service may connect. May be "
    "repeated.",
)
@click.option(
    "--state",
    type=_PATH,
    default="/var/lib/dfs-mounts",
    show_default=True,
    metavar="DIR",
    help="Directory for the list of mounts and their logs.",
)
@click.option(
    "--secrets",
    type=_PATH,
    default="/run/dfs/mounts",
    show_default=True,
    metavar="DIR",
    help="Directory for the credentials of mounts. It should be in memory (tmpfs), not on a disk.",
)
@click.option(
    "--memory",
    type=MebibytesType(256, 1 << 24),
    metavar="MIB",
    help="Memory for the service and all its mounts, in MiB or with a unit.  [default: the "
    "limit of the service's cgroup, or else half of the machine's memory]",
)
@disk_cache_options
@click.option(
    "--metrics",
    metavar="[HOST:]PORT",
    help="Serve the Prometheus metrics of all mounts at this address.",
)
@click.option(
    "--unmount-all",
    is_flag=True,
    help="Unmount all mounts that a stopped service left behind, and exit.",
)
@click.option(
    "--container",
    is_flag=True,
    help="Run as the main process of a container: take over the mounts of an older container, and "
    "on SIGTERM hand them on, or unmount them once their containers have stopped, within 75 s. "
    "Needs the host's PID namespace.",
)
@click.option(
    "--ready-file",
    type=_PATH,
    metavar="FILE",
    help="With --container, create this file when older containers can be stopped.",
)
def mount_service(
    cluster_path: str | None,
    sockets: tuple[Path, ...],
    state: Path,
    secrets: Path,
    memory: int | None,
    cache_dir: str | None,
    cache_size: str | None,
    metrics: str | None,
    unmount_all: bool,
    container: bool,
    ready_file: Path | None,
) -> None:
    """Run the service that mounts volumes for Docker and Kubernetes.

    The service runs until it is stopped. Its mounts keep running when the service is stopped,
    killed or upgraded.

    \b
    Example:
      dfs mount-service --socket /run/dfs/mounts.sock --socket /run/docker/plugins/dfs.sock
    """
    from dfs.daemon.metrics import parse_listen
    from dfs.mountservice.container_main import ServiceContainer
    from dfs.mountservice.service import run, unmount_all_mounts
    from dfs.system.logs import start_logging

    if ready_file and not container:
        raise click.UsageError("--ready-file needs --container")
    if cache_size and not cache_dir:
        raise click.UsageError("--cache-size needs --cache-dir")
    start_logging("info")
    if unmount_all:
        unmount_all_mounts(state.absolute(), secrets.absolute())
        return
    try:
        cluster = cluster_file(cluster_path).absolute()
    except ConfigError:
        if cluster_path:
            raise
        cluster = None  # each request names one
    limit = None if memory is None else memory << 20
    addresses = [path.absolute() for path in sockets]
    state = state.absolute()
    flags = to_arguments({"cache_dir": cache_dir, "cache_size": cache_size})
    service = partial(run, addresses, state, secrets.absolute(), cluster, memory=limit, flags=flags)
    if metrics:
        service = partial(service, metrics=parse_listen(metrics))
    if container:
        service = partial(service, container=os.getpid())
        ServiceContainer(service, state, addresses[0], ready_file).run()
    else:
        service()
