"""Volumes for commands: opened within `patience()`, left in order when a signal comes."""

import contextlib
import os
from collections.abc import AsyncIterator
from pathlib import Path
from typing import cast

import click

from dfs.cli.context import interruptible, quorum_timeout, warn
from dfs.client import opening
from dfs.client.chunks.dedup import DedupChunkClient
from dfs.client.connect import Cluster
from dfs.client.filesystem import FileSystem
from dfs.client.registry import Registry
from dfs.client.session.naming import make_session_name


def session_name(cluster: Cluster) -> str:
    """What the homes of a volume know this command by."""
    return make_session_name(_command(), cluster.clock.time_ns())


def _command() -> str:
    ctx = click.get_current_context(silent=True)
    return ctx.command_path if ctx is not None else "dfs"


@contextlib.asynccontextmanager
async def registry(cluster: Cluster, *, mode: str = "rw") -> AsyncIterator[Registry]:
    """The registry of volumes, opened within `patience()`."""
    async with opening.registry(cluster, mode=mode, timeout=quorum_timeout()) as opened:
        with interruptible():
            yield opened


@contextlib.asynccontextmanager
async def volume(
    file: Path, name: str, *, mode: str = "rw", adds: bool = False, at: str | None = None
) -> AsyncIterator[tuple[FileSystem, DedupChunkClient]]:
    """The file system of a volume, mode "rw" or "ro", and the chunk client it uses.

    Dirty data is committed at the end of the block.  `adds`: the block adds to the volume, which a
    cluster that is full refuses.  `at`: as it was then, read-only.
    """
    async with opening.open_volume(
        file,
        name,
        mode=mode,
        timeout=quorum_timeout(),
        at=at,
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
    from dfs.client.keysource import command_problem
    from dfs.client.settings import read_settings

    if (problem := command_problem()) and (await read_settings(fs.session)).secret:
        warn(
            f"the key of volume {name} may not be the one you intended, and `dfs volume rekey`"
            f" replaces it: {problem}"
        )
