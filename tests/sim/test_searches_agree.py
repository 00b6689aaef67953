"""All searches for lost data, and all ways from an inode to its path, give the same answers."""

from random import Random

import trio

from dfs.base.ids import ROOT_INO
from dfs.client.check import losses
from dfs.client.data.inode_paths import InodePaths, PathSearch
from dfs.client.fsck import fsck
from dfs.client.history.tree_paths import TreePaths
from dfs.client.locations import first_chunks, locate_file
from dfs.client.paths import path_of
from dfs.monitor.poller import ClusterMonitor
from dfs.volume import items
from dfs.volume.localtxn import LocalTxn
from tests.unit.client.history.support import past
from tests.unit.client.lost_chunks import delete
from tests.unit.client.support import filesystem, new_leader

SIZE = 70_000  # too large for inline data


async def lose_data(volume, path):
    session = volume.fs.session
    (chunk,), _ = await first_chunks(session, (await volume.stat(path)).ino, 1)
    await delete(session.cluster, chunk, 1, 2, 3)


async def test_all_searches_name_the_same_files_with_hard_links_and_a_snapshot(monkeypatch):
    monkeypatch.setattr(losses, "PAGE", 3)
    async with past() as history, history.open() as volume:
        await volume.mkdir("a/b", parents=True)
        for path in ("a/linked", "a/deleted", "a/intact"):
            await volume.write_bytes(path, Random(path).randbytes(SIZE))
        await volume.link("a/b/second", "a/linked")
        snapshot = await history.keep("old")
        await lose_data(volume, "a/linked")
        await lose_data(volume, "a/deleted")
        await volume.remove("a/deleted")
        await trio.sleep(5)

        expected = {"/a/linked": SIZE, "/.snapshots/old/a/deleted": SIZE}
        health = await ClusterMonitor(history.cluster).poll()
        subjects = {check.code: list(check.details) for check in health.checks}
        assert subjects["DATA_LOST"] == ["v:/a/linked", "v@old"]
        files = await losses.lost_files(history.cluster, "v")
        assert {file.path: file.size for file in files} == expected
        report = await fsck(history.cluster, "v")
        assert {loss.path: loss.length for loss in report.lost} == expected

        session = volume.fs.session
        ino = (await volume.stat("a/b/second")).ino
        assert (await locate_file(session, ino)).state == "lost"
        assert await path_of(volume.fs, ino) == b"/a/linked"
        assert await session.read(lambda txn: InodePaths().path(ino, txn)) == b"/a/linked"
        in_snapshot = TreePaths(await history.session(), snapshot.root, {})
        assert await in_snapshot.path_of(ino) == (b"a", b"linked")


async def test_a_directory_that_contains_itself_has_no_path():
    async with filesystem(new_leader()) as fs:
        ino = (await fs.mkdir(ROOT_INO, b"loop", 0o755)).ino
        damaged = LocalTxn(fs.session.view)
        damaged.put(
            items.inode_key(ino), items.Inode(items.DIR, 0o755, nlink=2, parent=ino).encode()
        )
        damaged.put(items.entry_key(ino, 7), items.encode_entries(((b"loop", ino, items.DIR),)))

        async def read(op):
            return op(damaged)

        assert await PathSearch(read, page_size=10).path_of(ino) is None
        assert InodePaths().path(ino, damaged) == b"(inode %x)/loop" % ino
