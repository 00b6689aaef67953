"""Shell completion of names that only the cluster knows: volumes, paths, nodes and users.

Completion must be fast and silent.  Any expected error, or a delay of more than
`COMPLETION_TIMEOUT`, results in no suggestions.
"""

import contextlib
import io
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from dfs.base.formatting import local_time
from dfs.cli.common.invocation import cluster_file, run_async
from dfs.cli.common.suggestions import files, local_names, suggest
from dfs.errors import DfsError, leaves

if TYPE_CHECKING:
    from dfs.cli.common.suggestions import Items

COMPLETION_TIMEOUT = 2.0  # seconds


def volume_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Complete a volume name."""
    return suggest(_volumes(ctx, incomplete))


def snapshot_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Complete a snapshot name of the volume that the command line names."""
    volume = ctx.params.get("volume") or "".join(ctx.args[:1])  # unparsed after a bare option
    if not volume:
        return []

    async def ask(file: Path) -> list[str]:
        from dfs.cli.common.client import connect_registry
        from dfs.client.snapshots import list_snapshots

        async with connect_registry(file, mode="ro") as volumes:
            return [state.name for state in await list_snapshots(volumes, volume)]

    return suggest(name for name in _query(ctx, ask) if name.startswith(incomplete))


def node_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Complete a node name."""

    async def ask(file: Path) -> list[str]:
        from dfs.admin.nodes import reach

        async with reach(file) as cluster:
            return [node.name for node in cluster.get_map().nodes]

    return suggest(name for name in _query(ctx, ask) if name.startswith(incomplete))


def user_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Complete a user name."""

    async def ask(file: Path) -> list[str]:
        from dfs.admin.access.users import users

        async with users(file, COMPLETION_TIMEOUT) as known:
            return list(await known.list())

    return suggest(name for name in _query(ctx, ask) if name.startswith(incomplete))


def policy_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Complete the name of a backup policy."""

    async def ask(file: Path) -> list[str]:
        from dfs.admin.backups.policies import PolicyWatcher
        from dfs.client.diagnosis import reached

        async with reached(file) as cluster:
            return [p.name for p in await PolicyWatcher(cluster, timeout=COMPLETION_TIMEOUT).read()]

    return suggest(name for name in _query(ctx, ask) if name.startswith(incomplete))


def volume_grants(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Complete `VOLUME:rw` or `VOLUME:ro`."""
    volume, colon, mode = incomplete.partition(":")
    if not colon:
        return suggest(f"{name}:" for name in _volumes(ctx, incomplete))
    return suggest(f"{volume}:{word}" for word in ("ro", "rw") if word.startswith(mode))


def locations(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Complete `VOLUME:/PATH`.  `--at` applies, except to the target of a command."""
    at = None if param.name == "target" else ctx.params.get("at")
    return suggest(_paths(ctx, incomplete, at))


def volumes_and_locations(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Complete a volume name, or a path after the colon."""
    return (locations if ":" in incomplete else volume_names)(ctx, param, incomplete)


def sources_to_put(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Complete a local file or, after the first operand, also the target in a volume."""
    return (
        local_or_remote(ctx, param, incomplete)
        if _has_operand(ctx)
        else files(ctx, param, incomplete)
    )


def sources_to_get(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Complete a path in a volume or, after the first operand, also the local target."""
    return (
        local_or_remote(ctx, param, incomplete)
        if _has_operand(ctx)
        else locations(ctx, param, incomplete)
    )


def _has_operand(ctx: click.Context) -> bool:
    """Whether one operand has been typed; click assigns a lone operand to `target`."""
    return ctx.get_parameter_source("target") is ParameterSource.COMMANDLINE


def local_or_remote(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Complete a local path or a path in a volume."""
    found = _paths(ctx, incomplete, ctx.params.get("at"))
    if not found:
        return files(ctx, param, incomplete)
    return suggest([*found, *local_names(incomplete)])


def _paths(ctx: click.Context, incomplete: str, at: str | None = None) -> list[str]:
    volume, colon, path = incomplete.partition(":")
    if not colon:
        return [f"{name}:" for name in _volumes(ctx, incomplete)]
    above, _, prefix = path.rpartition("/")

    async def ask(file: Path) -> list[str]:
        from dfs.cli.common.client import volume as opened
        from dfs.client.paths import list_directory, resolve

        async with opened(file, volume, mode="ro", at=at) as (fs, _):
            directory = await resolve(fs, os.fsencode(f"/{above}"))
            return [
                f"{volume}:{above}/{os.fsdecode(name)}{'/' if attr.is_dir else ''}"
                async for name, attr in list_directory(fs, directory.ino)
                if name.startswith(os.fsencode(prefix))
            ]

    return _query(ctx, ask)


def _volumes(ctx: click.Context, incomplete: str) -> list[str]:
    if "/" in incomplete:
        return []

    async def ask(file: Path) -> list[str]:
        from dfs.client.diagnosis import reached
        from dfs.client.opening import list_volumes

        async with reached(file) as cluster:
            return [
                v.name
                for v in await list_volumes(cluster, timeout=COMPLETION_TIMEOUT)
                if v.name.startswith(incomplete) and v.state == "created"
            ]

    return _query(ctx, ask)


def restore_point_names(ctx: click.Context, volume: str, incomplete: str) -> "Items":
    """Complete a snapshot name or the time of a restore point, newest first."""
    if not volume:
        return []

    async def ask(file: Path) -> list[str]:
        from dfs.client.diagnosis import reached
        from dfs.client.opening import find_history

        async with reached(file) as cluster:
            _, past = await find_history(cluster, volume, timeout=COMPLETION_TIMEOUT)
        times = [local_time(state.time).replace(" ", "T") for state in past.history]
        return [*(state.name for state in past.snapshots), *times]

    return suggest(name for name in _query(ctx, ask)[::-1] if name.startswith(incomplete))


def _query(ctx: click.Context, ask: Callable[[Path], Awaitable[list[str]]]) -> list[str]:
    """Run a query on the cluster; returns nothing after a timeout or an expected error."""
    import trio

    async def work(file: Path) -> list[str]:
        with trio.move_on_after(COMPLETION_TIMEOUT):
            return await ask(file)
        return []

    with ctx.scope(cleanup=False), contextlib.redirect_stderr(io.StringIO()):
        try:
            return sorted(run_async(work, cluster_file(ctx.params.get("cluster_path"))))
        except (DfsError, OSError, BaseExceptionGroup) as e:
            if all(isinstance(leaf, DfsError | OSError) for leaf in leaves(e)):
                return []  # the command itself will report the error
            raise
