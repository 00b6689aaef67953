"""Every way to write a tree `source` over a tree `target`, on the in-memory cluster."""

import io
import os
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import trio

from dfs.base.clock import SystemClock
from dfs.cli.common.location import VolumeLocation
from dfs.cli.display.problems import ErrorReporter
from dfs.cli.files.put_get import GetTransfer, PutTransfer
from dfs.client.history.restore import Restore, RestoreProgress
from dfs.client.transfer.exclusions import ExcludePatterns
from dfs.client.transfer.job import SyncJob, SyncOptions
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.remote import VolumeTree
from dfs.client.transfer.sync import TreeSync
from dfs.fsspec.filesystem import DfsFileSystem
from dfs.s3.store.bucket import Bucket
from dfs.system.scheduling.trio_thread import TrioThread
from tests.unit.s3.store.support import put as put_object


class Way(NamedTuple):
    """`run` receives `volume`, `files` of the source, `patch`, and the local directory `home`.

    Both the volume and `home` have the trees `from/tree` and `to/tree`.
    """

    run: Callable
    is_download: bool = False
    copies_permissions: bool = False  # The caller asks for that.
    keeps_group: bool = False  # of the original, in a new file
    copies_directories: bool = True  # and not single files
    has_original: bool = True  # It knows the permissions of the source.
    is_resumable: bool = False  # also after `kill -9`


class Silent:
    def failed(self, path, error):
        raise error

    def changed(self, action, path):
        """The test looks at the files."""

    def notice(self, text):
        """Likewise."""

    def progress(self, expected, done):
        """Likewise."""


def place(path):
    return VolumeLocation("v", f"/{path}".encode(), directory=False)


async def put(c, *, preserve=False):
    problems = ErrorReporter()
    flags = {"recursive": True, "force": True, "preserve": preserve}
    transfer = PutTransfer(c.volume.fs, c.volume.chunks, problems, **flags)
    await transfer.run([bytes(c.home / "from/tree")], place("to"))
    assert problems.count == 0


async def get(c, *, preserve=False):
    problems = ErrorReporter()
    transfer = GetTransfer(c.volume.fs, problems, recursive=True, force=True, preserve=preserve)
    await transfer.run([place("from/tree")], bytes(c.home / "to"))
    assert problems.count == 0


async def sync(c, *, up=False, down=False, exclude=(), **options):
    volume = VolumeTree("v", c.volume.fs, c.volume.chunks, resumable=True)
    local, home = LocalTree(bytes(c.home)), bytes(c.home)
    settings = SyncOptions(exclude=ExcludePatterns(exclude), **options)
    job = SyncJob(local if up else volume, local if down else volume, settings, Silent())
    source, target = home * up + b"/from/tree", home * down + b"/to"
    await TreeSync(job, SystemClock()).run([source], target, into=True)


async def each_file(write, c):
    for path in c.files:
        await c.volume.mkdir(os.path.dirname(f"to/tree/{path}"), parents=True)
        await write(c, f"from/tree/{path}", f"to/tree/{path}")


async def write_bytes(c, source, target):
    await c.volume.write_bytes(target, await c.volume.read_bytes(source))


async def put_stream(c, source, target):
    c.patch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(await c.volume.read_bytes(source))))
    flags = {"recursive": False, "force": True}
    await PutTransfer(c.volume.fs, c.volume.chunks, ErrorReporter(), **flags).run(
        [b"-"], place(target)
    )


async def volume_copy(c, source, target):
    await c.volume.copy(source, target, replace=True)


async def s3_put(c, source, target):
    await put_object(
        Bucket(c.volume.fs, umask=0o022), target.encode(), await c.volume.read_bytes(source)
    )


async def s3_copy(c, source, target):
    bucket = Bucket(c.volume.fs, umask=0o022)
    async with bucket.open(source.encode()) as original:
        await bucket.copy(original, target.encode())


async def restore(c):
    fs = c.volume.fs
    job = Restore(fs, fs, c.volume.chunks, RestoreProgress(), unreadable=Silent().failed)
    await job.run(await c.volume.stat("from/tree"), b"/to/tree", force=True)


async def with_fsspec(action, c):
    """Run fsspec in a thread, with the test's own volume in place of its pool."""

    async def borrow(_choice):
        return SimpleNamespace(volume=c.volume, release=lambda: None)

    async def run_now(function, *args):
        result = function(*args)
        return await result if hasattr(result, "__await__") else result

    run = partial(trio.from_thread.run, run_now)
    pool = SimpleNamespace(run=run, clean_up=run, check=lambda: None, usable=True, files=set())
    pool.run_relaying = partial(TrioThread.run_relaying, pool)
    pool.value = SimpleNamespace(borrow=borrow)
    for module in "filesystem", "file":
        c.patch.setattr(f"dfs.fsspec.{module}.pool_thread", lambda: pool)
    c.patch.setattr("dfs.fsspec.filesystem.find_cluster", lambda _: c.home)
    await trio.to_thread.run_sync(action, DfsFileSystem(skip_instance_cache=True), c)


def fsspec_put(fs, c):
    fs.put(f"{c.home}/from/tree", "v/to", recursive=True)


def fsspec_get(fs, c):
    fs.get("v/from/tree", f"{c.home}/to", recursive=True)


def fsspec_copy(fs, c):
    fs.copy("v/from/tree", "v/to", recursive=True)


def fsspec_transaction(action, fs, c):
    with fs.transaction:
        action(fs, c)


def mirror(**options):
    flags = {"copies_permissions": True, "keeps_group": True, "is_resumable": True}
    return Way(partial(sync, **options), is_download="down" in options, **flags)


def single(write, **flags):
    return Way(partial(each_file, write), copies_directories=False, **flags)


PRESERVING = {"copies_permissions": True, "keeps_group": True, "is_resumable": True}
WAYS = {
    "put": Way(put, is_resumable=True),
    "put-p": Way(partial(put, preserve=True), **PRESERVING),
    "get": Way(get, is_download=True, is_resumable=True),
    "get-p": Way(partial(get, preserve=True), is_download=True, **PRESERVING),
    "cp": Way(partial(sync, existing="replace", preserve=False), is_resumable=True),
    "cp-p": Way(partial(sync, existing="replace"), **PRESERVING),
    "sync-up": mirror(up=True),
    "sync-down": mirror(down=True),
    "sync-delete": mirror(delete=True, exclude=["old0"]),
    "sync-delete-before": mirror(down=True, delete=True, delete_before=True),
    "sync-no-xattrs": mirror(up=True, xattrs=False),
    "sync-update": mirror(keep_newer=True),
    "put-stream": single(put_stream, has_original=False),
    "python": single(write_bytes, has_original=False),
    "python-copy": single(volume_copy, keeps_group=True),
    "s3-put": single(s3_put, has_original=False),
    "s3-copy": single(s3_copy, keeps_group=True),
    "restore": Way(restore, keeps_group=True),
    "fsspec-put": Way(partial(with_fsspec, fsspec_put)),
    "fsspec-get": Way(partial(with_fsspec, fsspec_get), is_download=True),
    "fsspec-copy": Way(partial(with_fsspec, fsspec_copy), keeps_group=True),
    "fsspec-transaction": Way(partial(with_fsspec, partial(fsspec_transaction, fsspec_put))),
}
