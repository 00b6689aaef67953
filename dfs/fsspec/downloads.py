"""Downloads single files for fsspec in the way of `dfs get`, with fsspec's own permissions."""

import os
import stat
from functools import partial
from pathlib import Path

from fsspec.callbacks import Callback

from dfs.client.posix.namespace import Caller
from dfs.client.posix.privileges import CAPABILITY
from dfs.client.transfer.attributes import AttributeSync, EntryState
from dfs.client.transfer.files import FileSync
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.preserve import caller, preserved
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.single_files import StreamedContent
from dfs.client.transfer.tree import TreeEntry, TreeSlot
from dfs.client.volume import Volume
from dfs.fsspec.copies import RaisingObserver
from dfs.system.scheduling.trio_thread import RelayedCalls
from dfs.system.umask import current_umask
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import mounts_at

DESCRIPTORS = ("/dev/std", "/dev/fd/", "/proc/")  # paths of files that a process has open


class RelayedProgress:
    """Queues the calls of a callback for the program's thread, where it may block or use dfs."""

    def __init__(self, callback: Callback) -> None:
        self._callback = callback
        self.calls = RelayedCalls()

    def set_size(self, size: int) -> None:
        """See `Callback`."""
        self.calls.put(partial(self._callback.set_size, size))

    def relative_update(self, size: int) -> None:
        """See `Callback`."""
        self.calls.put(partial(self._callback.relative_update, size))


def is_replaceable(path: Path) -> bool:
    """Whether a rename onto this path has the same result as a write in place."""
    real = Path(os.path.realpath(path))
    if not os.access(real.parent, os.W_OK, effective_ids=True):
        return False
    if not pathcheck.exists(path):
        return True
    status = path.stat()
    owner = Caller(status.st_uid, status.st_gid)
    _, new_owner = preserved(0, owner, caller())
    return (
        stat.S_ISREG(status.st_mode)
        and status.st_nlink == 1
        and new_owner == owner
        and os.access(path, os.R_OK | os.W_OK, effective_ids=True)
        and not mounts_at(real)
        and not str(path).startswith(DESCRIPTORS)
    )


async def download_file(
    volume: Volume,
    source: str,
    *,
    target: Path,
    content: StreamedContent,
    callback: RelayedProgress,
) -> None:
    """Create or replace a local file."""
    path = os.path.realpath(os.fsencode(target))  # noqa: ASYNC240 - as quick as the other steps
    local = LocalTree(path)
    remote = VolumeTree("", volume.fs, None)
    options = SyncOptions("replace", preserve=False, lenient=True)
    job = SyncJob(remote, local, options, RaisingObserver())
    original = await remote.resolve(os.fsencode(source))
    above, name = os.path.split(path)
    slot = TreeSlot(await local.resolve(above), name)
    callback.set_size(original.size)
    reported = 0

    def reached(offset: int) -> None:
        nonlocal reported
        callback.relative_update(offset - reported)
        reported = offset

    with job.attempt(path):
        async with FileSync(job).copying(original, slot, reached) as copy:
            await _settle(job, copy, slot, content)
        reached(copy.size)


async def _settle(job: SyncJob, copy: TreeEntry, slot: TreeSlot, content: StreamedContent) -> None:
    """Give the copy the attributes that a write in place would leave."""
    attributes = AttributeSync(job)
    present = await job.target.find(slot)
    state = await attributes.of_copy(present or copy)
    state.xattrs.pop(CAPABILITY, None)
    around = await attributes.surroundings(slot.directory)
    replaced = state.permissions if present else None
    permissions = content.permissions(around.inheritance, replaced, current_umask())
    await attributes.apply(copy, copy, EntryState(0, state.owner, state.xattrs).having(permissions))
