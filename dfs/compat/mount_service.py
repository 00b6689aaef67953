"""COMPAT(0.2): released functions of the mount service, built from today's parts."""

from pathlib import Path

import trio

from dfs.mountservice.replacing import MountReplacer
from dfs.mountservice.server import Routes, listen, serve


def replace(pid: int, device: str, target: str) -> None:
    """Replace dead mounts as `dfs.mountservice.replacing` describes; raises `OSError`."""
    if problems := MountReplacer(pid, device, target, {}).run():
        raise OSError("; ".join(problems))


async def serve_at(
    path: Path, routes: Routes, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
) -> None:
    """Serve requests at a Unix socket, whose file remains afterwards."""
    await serve(listen(path), routes, task_status=task_status)
