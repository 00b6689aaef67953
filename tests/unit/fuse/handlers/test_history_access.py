"""The handlers check today's permissions below `.snapshots`; the kernel checks the old ones."""

import contextlib
import errno
import os

import pytest

from dfs.base.idmap import IdMap
from dfs.base.ids import ROOT_INO
from dfs.client.history.browsing import BrowsingFileSystem
from dfs.client.posix.acl import ACCESS, USER
from dfs.client.registry import open_registry
from dfs.client.rollback import roll_back
from dfs.fuse.binding import FUSEError
from dfs.fuse.callers import UNKNOWN, Requester
from dfs.fuse.handlers.operations import Operations
from dfs.fuse.ids.grouped import GroupedOperations
from dfs.fuse.ids.mapped import MappedOperations
from dfs.volume import items
from tests.mount.acls import listed
from tests.unit.client.history.support import past
from tests.unit.fuse.handlers.fake_kernel import RecordingInvalidator, handlers

pytestmark = pytest.mark.full

# /proc does not show process 0, so only the request describes these callers.
ROOT, ALICE, BOB = (Requester(uid, uid, 0, 0) for uid in (0, 5001, 5002))
NOT_IDENTIFIED = Requester(UNKNOWN, UNKNOWN, 0, 0)
FILE = "home/docs/file"


class Scene:
    """A mount's handlers, and another client that changes the volume."""

    def __init__(self, operations, volume):
        self.operations, self.volume = operations, volume

    async def change(self, path, **attributes):
        await self.volume.fs.setattr((await self.volume.stat(path)).ino, **attributes)

    async def write(self, path, mode=0o644, owner=ALICE):
        await self.volume.write_bytes(path, b"secret")
        await self.change(path, mode=mode, uid=owner.uid, gid=owner.gid)

    async def find(self, path, caller=ROOT, root=ROOT_INO):
        for name in f".snapshots/s/{path}".encode().split(b"/"):
            root = (await self.operations.lookup(root, name, caller)).st_ino
        return root

    async def readers(self, path=FILE, root=ROOT_INO, among=(ALICE, BOB, NOT_IDENTIFIED)):
        """Return who may open a file whose path root has brought into the kernel's cache."""
        ino = await self.find(path, root=root)
        assert await allowed(self.operations.open(ino, os.O_RDONLY, ROOT))
        return [c for c in among if await allowed(self.operations.open(ino, os.O_RDONLY, c))]


async def allowed(request):
    try:
        await request
    except FUSEError as e:
        if e.errno != errno.EACCES:
            raise
        return False
    return True


async def fill(volume):
    s = Scene(None, volume)
    for path in ("home", "home/docs", "private", "public"):
        await volume.mkdir(path)
        await s.change(path, uid=ALICE.uid, gid=ALICE.gid, mode=0o755)
    await s.change("private", mode=0o700)
    await s.write(FILE)
    await volume.fs.setxattr((await volume.stat(FILE)).ino, b"user.note", b"secret")
    await volume.symlink("home/docs/link", "secret")
    await volume.fs.sync()


@contextlib.asynccontextmanager
async def scene(kind=Operations, **options):
    async with past() as p, p.open() as other, p.open(make=BrowsingFileSystem) as mounted:
        await fill(other)
        await p.keep("s")
        yield Scene(handlers(mounted.fs, RecordingInvalidator(), kind, acls=True, **options), other)


async def deny_by_acl(s):
    denial = listed(7, 5, 5, (USER, 0, BOB.uid), mask=5)
    await s.volume.fs.setxattr((await s.volume.stat("home")).ino, ACCESS, denial)


async def close_and_delete(s):
    await s.change(FILE, mode=0o600)
    await s.volume.remove(FILE)


async def close_and_replace(s):
    await s.change(FILE, mode=0o600)
    await s.write("new")
    await s.volume.rename("new", FILE)


async def leave_a_private_link(s):
    directory = (await s.volume.stat("private")).ino
    await s.volume.fs.link((await s.volume.stat(FILE)).ino, directory, b"link")
    await s.volume.remove(FILE)


REVOCATIONS = {
    "chmod": lambda s: s.change(FILE, mode=0o600),
    "chmod above": lambda s: s.change("home", mode=0o700),
    "acl above": deny_by_acl,
    "move": lambda s: s.volume.rename(FILE, "private/file"),
    "move above": lambda s: s.volume.rename("home/docs", "private/docs"),
    "delete": close_and_delete,
    "delete above": lambda s: s.volume.remove("home", recursive=True),
    "replace": close_and_replace,
    "link": leave_a_private_link,
}


@pytest.mark.parametrize("revoke", REVOCATIONS.values(), ids=REVOCATIONS)
async def test_a_revocation_by_another_client_leaves_only_the_owner(revoke):
    async with scene() as s:
        assert await s.readers() == [ALICE, BOB, NOT_IDENTIFIED]
        await revoke(s)
        assert await s.readers() == [ALICE]
        ino = await s.find(FILE, ALICE)
        assert (await s.operations.getattr(ino, ROOT)).st_mode & 0o777 == 0o644
        assert await s.operations.getxattr(ino, b"user.note", ALICE) == b"secret"
        assert not await allowed(s.operations.getxattr(ino, b"user.note", BOB))


async def test_a_closed_directory_hides_names_links_and_attributes():
    async with scene() as s:
        docs, link = await s.find("home/docs"), await s.find("home/docs/link")
        file = await s.find(FILE)
        await s.change("home", mode=0o700)
        for caller, expected in (ALICE, True), (BOB, False):
            assert await allowed(s.operations.opendir(docs, caller)) == expected
            assert await allowed(s.operations.readlink(link, caller)) == expected
            assert await allowed(s.operations.lookup(docs, b"file", caller)) == expected
            assert await allowed(s.operations.lookup(docs, b"absent", caller)) == expected
            assert bool(await s.operations.listxattr(file, caller)) == expected
        assert (await s.operations.lookup(docs, b"file", ROOT)).entry_timeout == 0


async def test_one_public_link_keeps_a_file_readable():
    async with scene() as s:
        await leave_a_private_link(s)
        directory = (await s.volume.stat("public")).ino
        await s.volume.fs.link((await s.volume.stat("private/link")).ino, directory, b"link")
        assert await s.readers() == [ALICE, BOB, NOT_IDENTIFIED]


@pytest.mark.parametrize("taken", [FILE, "home/docs", "home"])
async def test_the_old_owner_needs_access_to_what_is_at_the_old_path(taken):
    async with scene() as s:
        await s.volume.remove("home/docs", recursive=True)
        await s.volume.mkdir("home/docs")
        await s.write(FILE)
        assert await s.readers() == [ALICE]
        await s.change(taken, uid=BOB.uid, mode=0o700)
        assert await s.readers() == []


async def test_an_inode_with_the_same_number_is_not_taken_for_the_old_one():
    async with scene() as s:
        key = items.inode_key((await s.volume.stat(FILE)).ino)

        def reuse(txn):
            inode = items.Inode.decode(txn.get(key))
            inode.btime += 1
            txn.put(key, inode.encode())

        await s.volume.fs.session.transact(reuse)
        assert await s.readers() == [ALICE]


async def test_a_file_that_a_rollback_removed_counts_as_deleted():
    async with past() as p:
        await p.keep("empty")
        async with p.open() as volume:
            await fill(volume)
        await p.keep("s")
        async with open_registry(p.cluster) as volumes:
            await roll_back(volumes, "v", "empty")
        async with p.open(make=BrowsingFileSystem) as volume:
            s = Scene(handlers(volume.fs, RecordingInvalidator()), volume)
            await fill(volume)
            assert await s.readers() == [ALICE]


async def test_a_subdirectory_mount_ignores_what_is_above_it_and_guards_what_left_it():
    async with past() as p, p.open(make=BrowsingFileSystem) as volume:
        await fill(volume)
        await p.keep("s")
        root = volume.fs.mount_root = (await volume.stat("home/docs")).ino
        s = Scene(handlers(volume.fs, RecordingInvalidator(), cache={"root": root}), volume)
        await s.change("home", mode=0o700)
        assert await s.readers("file", root) == [ALICE, BOB, NOT_IDENTIFIED]
        await volume.rename(FILE, "public/file")
        assert await s.readers("file", root) == [ALICE]


async def test_the_owner_of_a_deleted_file_has_its_id_on_this_machine():
    async with scene(MappedOperations, uids=IdMap.parse([f"{BOB.uid}:{ALICE.uid}"])) as s:
        await s.volume.remove(FILE)
        assert await s.readers() == [BOB]


async def test_a_mount_with_gid_applies_a_private_mode_of_its_own_group():
    async with scene(GroupedOperations, group=BOB.gid) as s:
        await s.change(FILE, mode=0o600, gid=BOB.gid)
        assert await s.readers() == [ALICE]
