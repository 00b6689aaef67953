"""A client returns from an outage in which its tree was collected and the journal was trimmed."""

from contextlib import nullcontext

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.reintegration import reintegrator
from dfs.client.reintegration.journal_search import RecentCommits
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.errors import FsError
from dfs.volume.trees import tree
from tests.sim.hard_scene import mount
from tests.unit.metadata.gc.gc_cluster import gc_cluster

# These names put the entries of a directory into other tree nodes than the inodes.
FILLERS = [b"%0200d" % number for number in range(150)]


@pytest.fixture(autouse=True)
def _trimmed_journal(monkeypatch):
    async def read_commits(session, *_):
        return RecentCommits(session.view.seq, [])

    monkeypatch.setattr(reintegrator, "read_commits", read_commits)


async def make_directories(world):
    async with mount(world, "maker") as fs:
        top = (await fs.mkdir(ROOT_INO, b"top", 0o755)).ino
        db = (await fs.mkdir(top, b"db", 0o755)).ino
        for name in FILLERS:
            await fs.symlink(top, name, b"target")
        await fs.sync()
    return top, db


async def overwrite_in_outage(gc, fs, *, flush, renames_itself=True):
    """Overwrite /top/data/table, which was synced under another path. Return inode and handle."""
    top = (await fs.lookup(ROOT_INO, b"top")).ino
    attr, handle = await fs.create((await fs.lookup(top, b"db")).ino, b"table", 0o644)
    await fs.write(handle, 0, b"old")
    async with nullcontext(fs) if renames_itself else mount(gc.world, "c") as renamer:
        await renamer.rename(top, b"db", top, b"data")
    for _ in range(1 if renames_itself else 10):  # The client regains the write lease.
        await fs.write(handle, 0, b"old")
        await fs.fsync(handle)
        await trio.sleep(5)
    await force_checkpoint(gc.cluster, fs.session.volume)
    await trio.sleep(5)
    view = fs.session.view  # The cache of a large volume does not have all nodes of its tree.
    view.nodes.drop(tree.left_behind(view.nodes.get, view.root, tree.EMPTY))
    if flush:  # This reads the inodes again, but not the names.
        await fs.write(handle, 0, b"old")
        await fs.fsync(handle)
    gc.world.network.isolate("a")
    await fs.write(handle, 0, b"new")
    if flush:
        await fs.flush(handle)
    await trio.sleep(30)
    return attr.ino, handle


@pytest.mark.parametrize(
    ("write", "rival"),
    [
        ("flushed", None),
        ("flushed after another client's rename", None),
        ("flushed", "renames"),
        ("buffered", None),
        ("buffered", "writes"),
    ],
)
async def test_an_overwrite_is_applied_unless_a_rival_has_moved_or_written_the_file(write, rival):
    async with gc_cluster() as gc:
        top, db = await make_directories(gc.world)
        with pytest.raises(FsError, match="were lost") if rival else nullcontext():
            async with mount(gc.world, "a") as fs:
                ino, handle = await overwrite_in_outage(
                    gc, fs, flush=write != "buffered", renames_itself="rename" not in write
                )
                async with mount(gc.world, "b") as other:
                    if rival == "renames":
                        await other.rename(top, b"data", top, b"db")
                    elif rival == "writes":
                        theirs = await other.open(ino, writable=True)
                        await other.write(theirs, 0, b"old")
                        await other.release(theirs)
                    for name in FILLERS:
                        await other.unlink(top, name)
                    for turn in range(4):
                        await other.mkdir(db, b"%d" % turn, 0o755)
                        await other.sync()
                        await gc.round(urgent=True)
                gc.world.network.heal()
                with pytest.raises(FsError) if rival else nullcontext():
                    await fs.fsync(handle)
        async with mount(gc.world, "reader", mode="ro") as fs:
            assert bytes(await fs.read(await fs.open(ino), 0, 9)) == (b"old" if rival else b"new")
