"""Runs the work of a command on the registry of volumes, without slowing down `--help`."""

from typing import TYPE_CHECKING

from dfs.cli.common.invocation import cluster_file, run_async

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from dfs.client.registry import Registry


def with_registry[T](
    cluster_path: str | None, work: "Callable[[Registry], Awaitable[T]]", *, mode: str = "rw"
) -> T:
    """Connect to the chosen cluster, and run `work` to completion."""
    from dfs.cli.common.client import connect_registry

    async def run() -> T:
        async with connect_registry(cluster_file(cluster_path), mode=mode) as volumes:
            return await work(volumes)

    return run_async(run)
