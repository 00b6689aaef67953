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

from dfs.cli.context import cluster_file
from dfs.cli.context import run as run_async
from dfs.cli.suggestions import files, local_names, suggest
from dfs.errors import DfsError, leaves

if TYPE_CHECKING:
    from dfs.cli.suggestions import Items

COMPLETION_TIMEOUT = 2.0  # seconds


def volume_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Names of volumes."""
    return suggest(_volumes(ctx, incomplete))


def snapshot_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Names of the snapshots of the volume that was typed before."""
    volume = ctx.params.get("volume") or "".join(ctx.args[:1])  # there while an option has no value
    if not volume:
        return []

    async def ask(file: Path) -> list[str]:
        from dfs.cli.client import registry
        from dfs.client.diagnosis import reached
        from dfs.client.snapshots import list_snapshots

        async with reached(file) as cluster, registry(cluster, mode="ro") as volumes:
            return [state.name for state in await list_snapshots(volumes, volume)]

    return suggest(name for name in _asked(ctx, ask) if name.startswith(incomplete))


def node_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Names of nodes."""

    async def ask(file: Path) -> list[str]:
        from dfs.admin.nodes import reach

        async with reach(file) as cluster:
            return [node.name for node in cluster.get_map().nodes]

    return suggest(name for name in _asked(ctx, ask) if name.startswith(incomplete))


def user_names(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """Names of users."""

    async def ask(file: Path) -> list[str]:
        from dfs.admin.users import users

        async with users(file, COMPLETION_TIMEOUT) as known:
            return list(await known.list())

    return suggest(name for name in _asked(ctx, ask) if name.startswith(incomplete))


def volume_grants(ctx: click.Context, _: click.Parameter, incomplete: str) -> "Items":
    """`VOLUME:rw` and `VOLUME:ro`."""
    volume, colon, mode = incomplete.partition(":")
    if not colon:
        return suggest(f"{name}:" for name in _volumes(ctx, incomplete))
    return suggest(f"{volume}:{word}" for word in ("ro", "rw") if word.startswith(mode))


def locations(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """`VOLUME:/path`; with `--at` as it was then, but for what is to come."""
    at = None if param.name == "target" else ctx.params.get("at")
    return suggest(_places(ctx, incomplete, at))


def volumes_and_locations(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Volumes, and places once there is a colon."""
    return (locations if ":" in incomplete else volume_names)(ctx, param, incomplete)


def sources_to_put(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Local files, and after the first the target, too."""
    return _mixed(ctx, param, incomplete) if _begun(ctx) else files(ctx, param, incomplete)


def sources_to_get(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    """Places, and after the first the local target, too."""
    return _mixed(ctx, param, incomplete) if _begun(ctx) else locations(ctx, param, incomplete)


def _begun(ctx: click.Context) -> bool:
    """Whether a source was given: click, which wants a target too, takes the first one for that."""
    return ctx.get_parameter_source("target") is ParameterSource.COMMANDLINE


def _mixed(ctx: click.Context, param: click.Parameter, incomplete: str) -> "Items":
    found = _places(ctx, incomplete, ctx.params.get("at"))
    if not found:
        return files(ctx, param, incomplete)
    return suggest([*found, *local_names(incomplete)])


def _places(ctx: click.Context, incomplete: str, at: str | None = None) -> list[str]:
    volume, colon, path = incomplete.partition(":")
    if not colon:
        return [f"{name}:" for name in _volumes(ctx, incomplete)]
    above, _, prefix = path.rpartition("/")

    async def ask(file: Path) -> list[str]:
        from dfs.cli.client import volume as opened
        from dfs.client.paths import list_directory, resolve

        async with opened(file, volume, mode="ro", at=at) as (fs, _):
            directory = await resolve(fs, os.fsencode(f"/{above}"))
            return [
                f"{volume}:{above}/{os.fsdecode(name)}{'/' if attr.is_dir else ''}"
                async for name, attr in list_directory(fs, directory.ino)
                if name.startswith(os.fsencode(prefix))
            ]

    return _asked(ctx, ask)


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

    return _asked(ctx, ask)


def restore_point_names(ctx: click.Context, volume: str, incomplete: str) -> "Items":
    """Snapshots and times of the kept states of a volume, the newest first."""
    if not volume:
        return []

    async def ask(file: Path) -> list[str]:
        from functools import partial

        from dfs.base.formatting import local_time
        from dfs.cli.client import registry
        from dfs.client.diagnosis import reached
        from dfs.client.history.restore_points import read_restore_points

        async with reached(file) as cluster, registry(cluster, mode="ro") as found:
            past = await found.read(partial(read_restore_points, info=await found.find(volume)))
        times = [local_time(state.time).replace(" ", "T") for state in past.history]
        return [*(state.name for state in past.snapshots), *times]

    return suggest(name for name in _asked(ctx, ask)[::-1] if name.startswith(incomplete))


def _asked(ctx: click.Context, ask: Callable[[Path], Awaitable[list[str]]]) -> list[str]:
    """What a question to the cluster brings in time."""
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
                return []  # the command itself will say what is wrong
            raise
