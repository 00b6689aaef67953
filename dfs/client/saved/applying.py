"""Applying saved changes, by the same reintegration that their own process would have made."""

import contextlib
import errno
from collections.abc import AsyncIterator, Callable
from typing import NamedTuple, Protocol

import trio

from dfs.client.chunks.store import ChunkStore
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration.crash import AfterConflict
from dfs.client.saved.changes import UnsyncedChanges, put_changes, take_changes
from dfs.client.saved.rebasing import rebase
from dfs.client.session.recovery import SessionRecovery
from dfs.client.session.session import Session, open_session
from dfs.client.session.state import timeline_of
from dfs.errors import DfsError, FsError, InUse, InvalidArgument
from dfs.volume.block import fs_type_of
from dfs.volume.grants.evictions import EXCLUSIVE_CLIENT, client_of, eviction_behind


class ChangeStore(Protocol):
    """Where the changes are saved. Each method is durable when it returns."""

    def begin_attempt(self) -> UnsyncedChanges:
        """Return the changes, and record that later readers must take them to be `in_doubt`."""

    def replace(self, changes: UnsyncedChanges) -> None:
        """Keep these changes instead."""

    def remove(self) -> None:
        """Delete the changes."""


class TargetVolume(NamedTuple):
    """The volume of the changes, as it is now."""

    reader: Session  # a read-only one that has just been open
    make_chunks: Callable[[Session], ChunkStore]


class _Overtaken(FsError):
    """A write was dropped, after the reintegration had found no conflict."""


async def apply_changes(
    target: TargetVolume, store: ChangeStore, *, may_displace: bool = False
) -> str:
    """Apply the changes, or copy their files to `/lost+found`, and then remove them from `store`.

    Returns the description of the conflict, or "" if all were applied. After a `DfsError`, `store`
    has those that remain. `InvalidArgument` means that a further attempt would be in vain.

    Any writer fences an exclusive mount that is cut off, and the volume does not show whether its
    last one has ended. Without `may_displace`, the changes therefore wait for another writer.
    """
    changes = store.begin_attempt()
    if changes.timeline != timeline_of(target.reader.params):
        store.replace(changes)
        raise InvalidArgument("the volume was rolled back after they were made")
    last_writer = target.reader.params.get(EXCLUSIVE_CLIENT)
    if last_writer and last_writer != client_of(changes.client_name) and not may_displace:
        store.replace(changes)
        raise InUse(
            "the volume has been mounted exclusively since, and a writer would fence that mount if"
            " it is only cut off: apply them by their ID when it has ended"
        )
    try:
        return await _attempt(target, store, changes)
    except _Overtaken:  # The changes are in doubt now, so the next attempt finds the conflict.
        return await _attempt(target, store, store.begin_attempt())
    except DfsError as e:
        if eviction_behind(e) is None:
            raise
    # The client is evicted or fenced, or has lost its exclusivity. A new one may leave copies.
    changes = store.begin_attempt()
    name = SessionRecovery().session_name("saved changes", target.reader.cluster.clock.time_ns())
    stranded = changes.stranded._replace(has_conflict=True, locks=[])
    changes = changes._replace(client_name=name, admitted_at=0, exclusive=False, stranded=stranded)
    return await _attempt(target, store, changes)


async def _attempt(target: TargetVolume, store: ChangeStore, changes: UnsyncedChanges) -> str:
    saved = changes
    if changes.from_log:
        opening = open_session(target.reader.cluster, target.reader.volume, mode="ro")
        async with opening as reader:
            changes = await rebase(reader, changes)
    if fs_type_of(target.reader.params) and (
        changes.stranded.has_conflict or not changes.exclusive
    ):
        store.replace(saved)
        raise InvalidArgument(
            "they belong to a block volume that another mount may have changed since, and could"
            " damage its file system"
        )
    async with _file_system_with(target, changes) as (fs, nursery):
        try:
            await nursery.start(fs.session.run)
            if not fs.session.fence_reason:
                await fs.shut_down()
        except DfsError as e:
            if fs.session.has_ended:
                raise
            is_whole = not fs.files.errors.report.count  # Otherwise only `store` has everything.
            if is_whole and (rest := take_changes(fs, f"saved changes have to wait: {e}")):
                store.replace(rest)
                fs.reintegrator.hand_over("the remaining changes are saved again")
                raise
        if fs.session.fence_reason and not fs.crashes.has_saved_copies:
            raise InvalidArgument(fs.session.fence_reason)
        lost = fs.files.errors.report.summary()
        if lost and not fs.session.fence_reason:
            raise _Overtaken(lost, errno.EIO)
        store.remove()
        return fs.crashes.conflict


@contextlib.asynccontextmanager
async def _file_system_with(
    target: TargetVolume, changes: UnsyncedChanges
) -> AsyncIterator[tuple[FileSystem, trio.Nursery]]:
    """Yield a file system that has just lost the session of the changes. Errors are not grouped."""
    recovery = SessionRecovery()
    recovery.since = changes.admitted_at
    session = Session(
        target.reader.cluster,
        target.reader.volume,
        mode="rwx" if changes.exclusive else "rw",
        name=changes.client_name,
        succession=recovery,
    )
    session.begin_as(changes.stranded.sid, target.reader)
    chunks = target.make_chunks(session)
    fs = FileSystem(
        session,
        chunks,
        clear_privileges=False,
        coherent_writes=True,
        after_conflict=AfterConflict.FENCE,
    )
    fs.files.commits.keeps_writes = False  # The store keeps them; see `_Overtaken`.
    if chunks.encrypts:
        fs.files.commits.disable_inline()
    if fs_type_of(target.reader.params):
        fs.serve_image()
    error: DfsError | OSError | None = None
    async with trio.open_nursery() as nursery:
        try:
            await nursery.start(chunks.run)
            await nursery.start(fs.files.run)
            put_changes(fs, changes)
            yield fs, nursery
        except (DfsError, OSError) as e:
            error = e
        finally:
            with trio.CancelScope(shield=True):
                await session.close()
            nursery.cancel_scope.cancel()
    if error is not None:
        raise error
