"""The mount service as a program: its HTTP API, its start-up and its shutdown.

The API is HTTP with JSON bodies on Unix sockets. Only root and the service's own user can connect.
`messages.py` declares the bodies, and `client.py` is the client for trio programs. A request that
waits for a mount takes an optional `wait`, a timeout of at most `MAX_WAIT` seconds.

- `GET /mounts` returns a list of objects with `volume`, `target`, `options`, `block`, `healthy`,
  `problem`, `since` (Unix time), `broken` (reasons by container), `fenced`, and `fences`: the
  reasons by device number, including replaced mounts that containers still have.
- `POST /attach` takes the fields below, and replies when the mount responds.
- `POST /attach-copy` takes `source`, `target` and `group` (a GID or null). It does the same for a
  new mount with the volume, options and secrets of the mount at `source`.
- `POST /reattach` repeats the `/attach` of `target`, with its stored secrets.
- `POST /renew` stores a new `credential` and `key` for `target`.
- `POST /regroup` replies when a mount with `group` has replaced the unused one at `target`.
- `POST /detach` replies when all writes of `target` are committed.
- `GET /capacity` returns the `memory` limit in bytes, and the `max_volumes` that fit into it.
- `GET /healthz` returns the problem of each failing target, or `{}` if all mounts respond.

These are the fields of `/attach`, of which the first two are required:

    volume                `NAME` or `NAME:/DIRECTORY`
    target                the absolute path of an empty directory, which is created if necessary
    exclusive, read_only  booleans that select the access mode; at most one can be true
    options               a list of mount options, as in /etc/fstab
    group                 a GID to show as the group of all files, with the owner's permissions
    cluster               the path of a cluster file to use in place of the service's own
    credential            the content of a `credential.pem` or of a user's credential file
    block                 the type of a block volume
    key                   the key of an encrypted volume

An error response has a status of 400 or higher. Its body has the message in `error`, and the `code`
and `details` of the exception in `dfs.errors`.

The same sockets serve Docker's volume plugin protocol, such as `POST /VolumeDriver.Mount`. The
plugin's scope is `local`, because each machine keeps its own volume names and options.
"""

import logging
import math
import signal
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Never

import trio

from dfs.admin.local import ClusterDir, locked
from dfs.base.clock import SystemClock
from dfs.daemon.metrics import MetricsServer
from dfs.errors import ConfigError, DfsError, InvalidArgument
from dfs.mountservice.docker import DockerBackend, DockerPlugin, DockerVolumeList
from dfs.mountservice.dockervolume import create
from dfs.mountservice.fence_reports import FenceReporter
from dfs.mountservice.machine import LocalMountBackend
from dfs.mountservice.manager import MountManager
from dfs.mountservice.memory import start_budget
from dfs.mountservice.messages import MountStatusBody
from dfs.mountservice.metrics import MountMetrics
from dfs.mountservice.mount import MountRequest
from dfs.mountservice.mount_list import MountList
from dfs.mountservice.mount_logs import MountLogRelay
from dfs.mountservice.server import Routes, listen, serve
from dfs.rpc import known_addresses
from dfs.system.memory.allocator import trim_heap_periodically
from dfs.system.progress import SoftTimeout
from dfs.system.systemd import READY, notify

log = logging.getLogger(__name__)

SECRETS = Path("/run/dfs/mounts")  # on a tmpfs
LOCK_TIMEOUT = SoftTimeout(10.0)  # seconds for the previous service to exit
MAX_WAIT = 600.0  # upper limit of a request's `wait`, in seconds


class MountApi:
    """The handlers of the requests that `dfs.mountservice.client` sends."""

    def __init__(
        self, manager: MountManager, broken: Callable[[str], dict[str, str]] = lambda _: {}
    ) -> None:
        """`broken` returns `MountStatus.broken` for a requested target."""
        self._manager = manager
        self._broken = broken

    def routes(self) -> Routes:
        """Return the handler of each request."""
        return {
            ("GET", "/mounts"): self.mounts,
            ("POST", "/attach"): self.attach,
            ("POST", "/attach-copy"): self.attach_copy,
            ("POST", "/reattach"): self.reattach,
            ("POST", "/renew"): self.renew,
            ("POST", "/regroup"): self.regroup,
            ("POST", "/detach"): self.detach,
            ("GET", "/healthz"): self.health,
        }

    async def mounts(self, _: object) -> list[MountStatusBody]:
        """List all mounts."""
        return [
            replace(mount, broken=self._broken(mount.target)).to_json()
            for mount in self._manager.mounts()
        ]

    async def attach(self, value: object) -> dict[str, Never]:
        """Mount a volume."""
        wait = _wait(value, 30.0)
        await self._manager.attach(MountRequest.from_json(value), wait)
        return {}

    async def attach_copy(self, value: object) -> dict[str, Never]:
        """Mount the volume of an existing mount again, with another group."""
        wait = _wait(value, 30.0)
        match value:
            case {"source": str(source), "target": str(target), "group": group, **rest} if (
                not rest and (group is None or type(group) is int)
            ):
                await self._manager.attach_copy(source, target, group, wait)
                return {}
        raise InvalidArgument(
            "the request must contain the paths `source` and `target`, and `group`: a GID or null"
        )

    async def reattach(self, value: object) -> dict[str, Never]:
        """Repeat the request for a target, which replaces a fenced mount."""
        wait = _wait(value, 30.0)
        await self._manager.reattach(_target(value, "attach again"), wait)
        return {}

    async def renew(self, value: object) -> dict[str, Never]:
        """Replace the secrets of a mount."""
        match value:
            case {"target": str(target), "credential": str(credential), "key": str(key)}:
                secrets = (text.encode("latin-1", errors="replace") for text in (credential, key))
                await self._manager.renew(target, *secrets)
                return {}
        raise InvalidArgument("the request must contain `target`, `credential` and `key`")

    async def regroup(self, value: object) -> dict[str, Never]:
        """Mount a target again, with another group."""
        wait = _wait(value, 30.0)
        match value:
            case {"target": str(target), "group": group, **rest} if not rest and (
                group is None or type(group) is int
            ):
                await self._manager.regroup(target, group, wait)
                return {}
        raise InvalidArgument("the request must contain `target`, and `group`: a GID or null")

    async def detach(self, value: object) -> dict[str, Never]:
        """Unmount a target."""
        wait = _wait(value, 60.0)
        await self._manager.detach(_target(value, "detach"), wait)
        return {}

    async def health(self, _: object) -> dict[str, str]:
        """Return the problem of each mount that has one."""
        return {m.target: m.problem for m in self._manager.mounts() if m.problem}


def _target(value: object, action: str) -> str:
    """Return the only field of a request; raises `InvalidArgument`."""
    match value:
        case {"target": str(target), **rest} if not rest:
            return target
    raise InvalidArgument(f"the request must contain only the `target` of the mount to {action}")


def _wait(value: object, default: float) -> float:
    """Remove the timeout from a request and return it; raises `InvalidArgument`."""
    wait = value.pop("wait", default) if isinstance(value, dict) else default
    if isinstance(wait, bool) or not isinstance(wait, int | float) or not 0 < wait <= MAX_WAIT:
        raise InvalidArgument(f"`wait` must be more than 0 and at most {MAX_WAIT:g} seconds")
    return float(wait)


def run(
    sockets: Sequence[Path],
    state: Path,
    secrets: Path = SECRETS,
    cluster: Path | None = None,
    *,
    container: int | None = None,
    memory: int | None = None,
    flags: Sequence[str] = (),
    metrics: tuple[str, int] | None = None,
) -> None:
    """Serve until SIGTERM or SIGINT, which leave all mounts running; raises `ConfigError`.

    `container` is the ID of the container's main process (`dfs.mountservice.container_main`).
    `memory` is the limit of all mounts in bytes, in place of the cgroup's.
    `flags` are the operator's options for every mount process.
    `metrics` is the host and port at which to serve the metrics of all mounts.
    """
    state.mkdir(parents=True, exist_ok=True)
    secrets.mkdir(mode=0o700, parents=True, exist_ok=True)
    known_addresses.share_beside(sockets[0])
    with locked(state, math.inf if container else LOCK_TIMEOUT, "mount service"):
        machine = LocalMountBackend(state, secrets, cluster, flags)
        machine.apply_saved_changes()
        clock = SystemClock()
        take_over = partial(machine.take_over, container) if container else None
        manager = MountManager(machine, MountList(state / "mounts.json"), clock, take_over)
        volumes = DockerVolumeList(state / "docker.json")
        docker_backend = DockerBackend(
            lambda wanted: create(machine.cluster_file(wanted.cluster), wanted),
            machine.is_in_container,
        )
        plugin = DockerPlugin(manager, volumes, state / "docker", docker_backend, clock)
        relay = MountLogRelay(ClusterDir(state).log)
        budget_routes = start_budget(secrets, memory)
        try:
            trio.run(_run, sockets, machine, manager, plugin, relay, budget_routes, metrics)
        except ExceptionGroup as group:
            if isinstance(error := group.exceptions[0], ConfigError):  # the port is in use
                raise error from group
            raise


def unmount_all_mounts(state: Path, secrets: Path = SECRETS) -> None:
    """Commit and unmount all mounts of a stopped service, and detach those that are in use.

    Raises `ConfigError` if the service is running, and the error of any write that was lost.
    """
    with locked(state, LOCK_TIMEOUT, "mount service"):
        mount_list = MountList(state / "mounts.json")
        trio.run(_end_all, LocalMountBackend(state, secrets, None), mount_list)


async def _end_all(machine: LocalMountBackend, mount_list: MountList) -> None:
    problems: list[str] = []

    async def end(target: str) -> None:
        try:
            await machine.end(target, lazy=True)
        except DfsError as e:  # a shutdown must still wait for the other mounts
            problems.append(str(e))
            return
        machine.release_target(target)
        mount_list.remove(target)
        machine.forget_secret(target)

    async with trio.open_nursery() as nursery:
        for target in mount_list.entries:
            nursery.start_soon(end, target)
    if problems:
        raise DfsError("; ".join(problems))


async def _run(
    sockets: Sequence[Path],
    machine: LocalMountBackend,
    manager: MountManager,
    plugin: DockerPlugin,
    relay: MountLogRelay,
    budget_routes: Routes,
    metrics: tuple[str, int] | None,
) -> None:
    reporter = FenceReporter(manager, machine)
    routes = {**MountApi(manager, reporter.broken_at).routes(), **plugin.routes(), **budget_routes}
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:
            if metrics is not None:
                gather = MountMetrics(manager.conditions, machine.metrics_socket).gather
                # A failing mount must not make a probe restart the service of all the others.
                await nursery.start(MetricsServer(gather, lambda: "").run, *metrics)
            await nursery.start(manager.run)
            nursery.start_soon(plugin.run)
            nursery.start_soon(relay.run)
            nursery.start_soon(reporter.run)
            nursery.start_soon(trim_heap_periodically)
            nursery.start_soon(machine.watch_containers)
            for path in sockets:  # the files remain after shutdown, so that clients keep retrying
                await nursery.start(serve, listen(path), routes)
            notify(READY)
            log.info("the mount service is listening at %s", ", ".join(map(str, sockets)))
            async for _ in signals:
                break
            nursery.cancel_scope.cancel()
