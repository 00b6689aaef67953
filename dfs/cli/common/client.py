"""Opens the registry and volumes for commands, with the command's timeout and signal handling."""

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast

import click

from dfs.cli.common.invocation import interruptible, quorum_timeout, warn
from dfs.client import opening
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.connect import Cluster
from dfs.client.diagnosis import reached
from dfs.client.filesystem import FileSystem
from dfs.client.registry import Registry
from dfs.client.session.naming import make_session_name


def session_name(cluster: Cluster) -> str:
    """Return the name under which this command's sessions appear in messages and history."""
    return make_session_name(_command(), cluster.clock.time_ns())


def warn_of_unsynced(mount: str) -> None:
    """Warn of a mount that has not answered the request to sync."""
    warn(f"a mount did not sync in time, so its last writes may be missing: {mount}")


def _command() -> str:
    ctx = click.get_current_context(silent=True)
    return ctx.command_path if ctx is not None else "dfs"


@contextlib.asynccontextmanager
async def registry(cluster: Cluster, *, mode: str = "rw") -> AsyncIterator[Registry]:
    """Open the volume registry.  A signal cancels the block, and the session still closes."""
    async with opening.registry(cluster, mode=mode, timeout=quorum_timeout()) as opened:
        with interruptible():
            yield opened


@contextlib.asynccontextmanager
async def connect_registry(file: Path, *, mode: str = "rw") -> AsyncIterator[Registry]:
    """Connect to the cluster of a cluster file, and open its volume registry."""
    async with reached(file, name=_command()) as cluster, registry(cluster, mode=mode) as volumes:
        yield volumes


@contextlib.asynccontextmanager
async def volume(
    file: Path,
    name: str,
    *,
    mode: str = "rw",
    adds: bool = False,
    at: str | None = None,
    image: bool = False,
    exports: bool = False,
) -> AsyncIterator[tuple[FileSystem, DedupChunkClient]]:
    """Open a volume in mode "rw" or "ro"; yields its file system and its chunk client.

    Dirty data is committed at the end of the block.  `adds` means that the block adds data, which a
    full cluster refuses.  `at` opens a restore point, read-only.  `image` admits the maintenance of
    a block volume.  `exports` means that the block reads whole files, such as its image.
    """
    async with opening.open_volume(
        file,
        name,
        mode=mode,
        timeout=quorum_timeout(),
        at=at,
        image=image,
        exports=exports,
        on_unsynced=warn_of_unsynced,
        user=_command(),
        watch=adds,
        chunks=DedupChunkClient,
    ) as opened:
        with interruptible():
            if "DFS_KEY_COMMAND" in os.environ:
                await _warn_of_literal_key(opened.fs, name)
            yield opened.fs, cast("DedupChunkClient", opened.chunks)


async def _warn_of_literal_key(fs: FileSystem, name: str) -> None:
    """Warn if a volume was opened by a key command that was probably meant for a shell."""
    from dfs.client.volumes.keysource import command_problem
    from dfs.client.volumes.settings import read_settings

    if (problem := command_problem()) and (await read_settings(fs.session)).secret:
        warn(
            f"the key of volume {name} may not be the one you intended, and `dfs volume rekey`"
            f" replaces it: {problem}"
        )
