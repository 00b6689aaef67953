"""The mount service as a program: its parts put together."""

import logging
import signal
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import trio

from dfs.admin.local import locked
from dfs.base.clock import SystemClock
from dfs.errors import InvalidArgument
from dfs.mountservice.docker import DockerBackend, DockerPlugin, DockerVolumeList
from dfs.mountservice.dockervolume import create, delete
from dfs.mountservice.machine import LocalMountBackend
from dfs.mountservice.manager import MountManager
from dfs.mountservice.mount import MountRequest
from dfs.mountservice.mount_list import MountList
from dfs.mountservice.server import Routes, listen, serve
from dfs.system.systemd import READY, notify

log = logging.getLogger(__name__)

SECRETS = Path("/run/dfs/mounts")  # on a tmpfs
LOCK_TIMEOUT = 10.0  # seconds for the service before this one to end
MAX_WAIT = 600.0  # seconds that anybody may wait


class MountApi:
    """What clients may ask (`dfs.mountservice.client`)."""

    def __init__(self, keeper: MountManager) -> None:
        """Ask this keeper."""
        self._keeper = keeper

    def routes(self) -> Routes:
        """Who answers what."""
        return {
            ("GET", "/mounts"): self.mounts,
            ("POST", "/attach"): self.attach,
            ("POST", "/detach"): self.detach,
            ("GET", "/healthz"): self.health,
        }

    async def mounts(self, _: Any) -> Any:
        """All mounts."""
        return [mounted.to_json() for mounted in self._keeper.mounts()]

    async def attach(self, value: Any) -> Any:
        """Have something mounted."""
        wait = _wait(value, 30.0)
        await self._keeper.attach(MountRequest.from_json(value), wait)
        return {}

    async def detach(self, value: Any) -> Any:
        """End a mount."""
        wait = _wait(value, 60.0)
        if set(value) != {"target"} or not isinstance(value["target"], str):
            raise InvalidArgument(
                "the request must contain only the `target` of the mount to detach"
            )
        await self._keeper.detach(value["target"], wait)
        return {}

    async def health(self, _: Any) -> Any:
        """That we answer; and which mounts do not."""
        return {m.target: m.problem for m in self._keeper.mounts() if m.problem}


def _wait(value: Any, usual: float) -> float:
    """Take out how many seconds somebody waits; raises `InvalidArgument`."""
    wait = value.pop("wait", usual) if isinstance(value, dict) else usual
    if isinstance(wait, bool) or not isinstance(wait, int | float) or not 0 < wait <= MAX_WAIT:
        raise InvalidArgument(f"`wait` must be more than 0 and at most {MAX_WAIT:g} seconds")
    return float(wait)


def run(
    sockets: Sequence[Path], state: Path, secrets: Path = SECRETS, cluster: Path | None = None
) -> None:
    """Serve until SIGTERM or SIGINT, which leave all mounts as they are; raises `ConfigError`."""
    state.mkdir(parents=True, exist_ok=True)
    secrets.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked(state, LOCK_TIMEOUT, "mount service"):
        machine, clock = LocalMountBackend(state, secrets, cluster), SystemClock()
        keeper = MountManager(machine, MountList(state / "mounts.json"), clock)
        volumes = DockerVolumeList(state / "docker.json")
        around = DockerBackend(
            lambda wanted: create(machine.cluster_file(wanted.cluster), wanted),
            lambda wanted, receipt: delete(machine.cluster_file(wanted.cluster), wanted, receipt),
            machine.is_in_container,
        )
        plugin = DockerPlugin(keeper, volumes, state / "docker", around, clock)
        trio.run(_run, sockets, machine, keeper, plugin)


def unmount_all_mounts(state: Path, secrets: Path = SECRETS) -> None:
    """End all mounts of a service that does not run; who uses one still is told of an end.

    Raises `ConfigError` if the service runs, and what was lost.
    """
    with locked(state, LOCK_TIMEOUT, "mount service"):
        book = MountList(state / "mounts.json")
        trio.run(_end_all, LocalMountBackend(state, secrets, None), book)


async def _end_all(machine: LocalMountBackend, book: MountList) -> None:
    async def end(target: str) -> None:
        await machine.end(target, lazy=True)
        book.remove(target)
        machine.forget_secret(target)

    async with trio.open_nursery() as nursery:
        for target in book.entries:
            nursery.start_soon(end, target)


async def _run(
    sockets: Sequence[Path], machine: LocalMountBackend, keeper: MountManager, plugin: DockerPlugin
) -> None:
    routes = {**MountApi(keeper).routes(), **plugin.routes()}
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with trio.open_nursery() as nursery:
            await nursery.start(keeper.run)
            nursery.start_soon(plugin.run)
            nursery.start_soon(machine.watch_containers)
            for path in sockets:
                await nursery.start(serve_at, path, routes)
            notify(READY)
            log.info("the mount service is listening at %s", ", ".join(map(str, sockets)))
            async for _ in signals:
                break
            nursery.cancel_scope.cancel()


async def serve_at(
    path: Path, routes: Routes, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Answer at one socket.  Its file stays when we end: who knocks then tries again."""
    await serve(listen(path), routes, task_status=task_status)
