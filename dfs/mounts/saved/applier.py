"""Applies saved changes to their volumes: once, before a mount, or until the cluster returns.

As a program, it waits for the changes of a mount that has just ended; see `start_applier`.
"""

import contextlib
import errno
import logging
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path

import trio

from dfs.base.backoff import backoff
from dfs.client.chunks.client import ChunkClient
from dfs.client.connect import Cluster
from dfs.client.data.replication import read_copies
from dfs.client.diagnosis import reached
from dfs.client.opening import open_volume
from dfs.client.session.session import DEADLINE, Session
from dfs.client.volumes.links import check_mode
from dfs.errors import (
    ConfigError,
    Corrupt,
    DfsError,
    FsError,
    InUse,
    InvalidArgument,
    NotFound,
    VolumeDeleted,
    VolumeNotFound,
    WrongVersion,
    caused_by,
)
from dfs.mounts.saved.change_file import SavedHeader
from dfs.mounts.saved.directory import SavedChanges, find_saved, saved_directory
from dfs.system.logs import start_logging
from dfs.system.vfs import pathcheck
lazy from dfs.chunks.sealing import Sealer
lazy from dfs.client.encryption import KeyCache
lazy from dfs.client.saved.applying import TargetVolume, apply_changes

log = logging.getLogger(__name__)

LOCK_POLL = 0.2  # seconds
OUTAGE_PAUSE = 1.0  # seconds between attempts while the cluster does not answer
REFUSAL_PAUSE = (2.0, 300.0)  # the first and the longest pause after other errors
# Only an operator can remove the cause of these.
_LASTING = (ConfigError, Corrupt, InvalidArgument, VolumeDeleted, VolumeNotFound, WrongVersion)
_REFUSALS = (errno.ENOSPC, errno.EDQUOT, errno.EBUSY, errno.EACCES, errno.EPERM, errno.EROFS)


class DataKey:
    """A `KeyCache` for one volume in this process, which may pass the key on to another cache."""

    def __init__(self, key: bytes = b"", behind: KeyCache | None = None) -> None:
        self.key = key
        self._behind = behind

    def get(self, volume_id: bytes) -> bytes | None:
        """See `KeyCache`."""
        if not self.key and self._behind is not None:
            self.key = self._behind.get(volume_id) or b""
        return self.key or None

    def put(self, volume_id: bytes, key: bytes) -> None:
        """See `KeyCache`."""
        self.key = key
        if self._behind is not None:
            self._behind.put(volume_id, key)

    def sealer(self) -> Sealer | None:
        """Return the cipher of the volume, or None if it has no key."""
        return Sealer(self.key) if self.key else None


def describe(saved: SavedChanges) -> str:
    """Name saved changes in a message."""
    with contextlib.suppress(DfsError, OSError):  # The caller's own error has the cause.
        return f"the saved changes {saved.id} of volume {saved.header().volume}"
    return f"the saved changes {saved.id}"


async def apply_through(
    cluster: Cluster, saved: SavedChanges, key: DataKey, *, may_displace: bool
) -> str:
    """Make one attempt, after that of another process. `apply_changes` explains the rest."""
    conflict = ""
    with local_errors(saved):
        header = saved.header()
        target = await _find_target(cluster, header, key)
        saved.sealer = key.sealer() if header.encrypted else None
        with contextlib.ExitStack() as stack:
            try:
                await _lock(saved, stack)
            except NotFound:
                return ""
            what = describe(saved)
            conflict = await apply_changes(target, saved, may_displace=may_displace)
            log.log(logging.ERROR if conflict else logging.INFO, "%s", success(what, conflict))
    return conflict


async def _lock(saved: SavedChanges, stack: contextlib.ExitStack) -> None:
    """Take the lock after the attempt of another process. Raises `NotFound` if that succeeds."""
    while True:
        with contextlib.suppress(InUse):
            return stack.enter_context(saved.locked())
        await trio.sleep(LOCK_POLL)


async def discard(saved: SavedChanges) -> None:
    """Delete saved changes between two attempts to apply them."""
    with contextlib.ExitStack() as stack:
        await _lock(saved, stack)
        saved.remove()


@contextlib.contextmanager
def local_errors(saved: SavedChanges) -> Iterator[None]:
    """Raise `DfsError` for an error of the local disk, unless another process has finished."""
    try:
        yield
    except OSError as e:
        if saved.is_kept():
            raise FsError(f"{e.filename or saved.path}: {e.strerror}", e.errno or errno.EIO) from e


async def _find_target(cluster: Cluster, header: SavedHeader, key: DataKey) -> TargetVolume:
    if cluster.get_map().cluster_id != header.cluster_id:
        raise ConfigError(
            f"they belong to cluster {header.cluster_id.hex()}: select its file with --cluster"
        )
    found = DataKey(key.key)  # Another volume of this name must not replace the key.
    opening = open_volume(
        cluster,
        header.volume,
        mode="ro",
        timeout=DEADLINE,
        user="saved changes",
        key_cache=found,
        require_encryption=header.encrypted,
    )
    async with opening as volume:
        reader = volume.fs.session
        if reader.volume != header.volume_id:
            raise VolumeDeleted("their volume was deleted, and another one now has its name")
        copies = await read_copies(reader)
    params = reader.params
    check_mode(header.volume, header.volume_id, params, "rw")
    key.key = found.key

    def make_chunks(_session: Session) -> ChunkClient:
        client = ChunkClient(
            cluster.rpc,
            cluster.get_map,
            cluster.clock,
            salt=params["salt"],
            compress=params.get("compress", True),
            copies=lambda: copies,
            random=cluster.random,
        )
        if (sealer := key.sealer()) is not None:
            client.encrypt(sealer)
        return client

    return TargetVolume(reader, make_chunks)


async def apply_once(
    saved: SavedChanges,
    other_cluster_file: Path | None,
    key: DataKey,
    *,
    may_displace: bool = False,
) -> str:
    """`apply_through` the mount's own cluster file, or the other one if that is gone."""
    conflict = ""
    with local_errors(saved):
        file = Path(os.fsdecode(saved.header().cluster_file))
        if other_cluster_file is not None and not pathcheck.exists(file):
            file = other_cluster_file
        async with reached(file, name="dfs saved-changes") as cluster:
            conflict = await apply_through(cluster, saved, key, may_displace=may_displace)
    return conflict


def _needs_operator(error: DfsError) -> bool:
    return error.errno != errno.ENOSPC and caused_by(error, *_LASTING)


def _is_outage(error: DfsError) -> bool:
    return error.errno not in _REFUSALS and not _needs_operator(error)


async def keep_trying(saved: SavedChanges, attempt: Callable[[], Awaitable[str]]) -> str:
    """Repeat an attempt until it succeeds. Raises the `DfsError` that needs an operator."""
    refusals = count()
    reported = ""
    while True:
        try:
            return await attempt()
        except DfsError as e:
            if _needs_operator(e):
                raise
            if type(e).__name__ != reported:
                reported = type(e).__name__
                log.warning("%s have to wait: %s", describe(saved), e)
            pause = OUTAGE_PAUSE if _is_outage(e) else backoff(next(refusals), *REFUSAL_PAUSE)
        await trio.sleep(pause)


def success(what: str, conflict: str) -> str:
    """Return the message for an attempt that has ended, from `describe` and its result."""
    return f"{what} are in /lost+found instead: {conflict}" if conflict else f"{what} are applied"


def failure(saved: SavedChanges, error: DfsError) -> str:
    """Return the message for an attempt that has failed."""
    return (
        f"{describe(saved)} cannot be applied: {error}; they stay in {saved.path} until you run"
        f" `dfs saved-changes apply {saved.id}` or `dfs saved-changes discard {saved.id}`"
    )


async def apply_before_mounting(cluster: Cluster, cluster_file: Path, volume: str) -> None:
    """Apply a volume's saved changes, so that programs continue from them.

    Raises `DfsError` in an outage. Other errors must not prevent the mount: it may be needed to
    free space, for example.
    """
    try:
        found = find_saved(saved_directory())
    except OSError as e:
        log.warning("this mount cannot save changes in %s: %s", e.filename, e.strerror)
        return
    for saved in found:
        key = DataKey()
        try:
            with local_errors(saved):
                header = saved.header()
                if (header.cluster_id, header.volume) == (cluster.get_map().cluster_id, volume):
                    await apply_through(cluster, saved, key, may_displace=True)  # as the mount does
        except DfsError as e:
            if _is_outage(e):
                raise type(e)(failure(saved, e), *e.details) from e
            log.warning("%s", failure(saved, e))
            if not _needs_operator(e):
                start_applier(saved, cluster_file, key)


def start_applier(saved: SavedChanges, cluster_file: Path | None, key: DataKey) -> None:
    """Start a process that outlives this one, and applies the changes when that is possible.

    It gets the volume's key through a pipe, and the cluster file as a descriptor, because the mount
    service deletes the files with a mount's key and credential when the mount has ended.
    """
    command = [sys.executable, "-P", "-m", __name__, str(saved.path)]
    try:
        with contextlib.ExitStack() as stack:
            files = [stack.enter_context(cluster_file.open("rb")).fileno()] if cluster_file else []
            process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [*command, *map(str, files)],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                cwd="/",
                pass_fds=files,
                start_new_session=True,
            )
            process.returncode = 0  # It is not waited for.
            if process.stdin is not None:
                stack.enter_context(process.stdin).write(key.key)
    except OSError as e:
        what = describe(saved)
        log.warning("%s wait for the next mount, or for `dfs saved-changes apply`: %s", what, e)


def main() -> int:
    """Run the process of `start_applier`, unless another one waits for the same changes."""
    _, path, *descriptor = sys.argv
    start_logging("info")
    saved = SavedChanges(Path(path))
    inherited = Path("/proc/self/fd", *descriptor) if descriptor else None
    attempt = partial(apply_once, saved, inherited, DataKey(sys.stdin.buffer.read()))
    try:
        with local_errors(saved), saved.awaited() as is_first:
            if is_first:
                trio.run(keep_trying, saved, attempt)
    except DfsError as e:
        log.error("%s", failure(saved, e))  # noqa: TRY400 - the message has the cause
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
