"""Clients can need data that existed only between two GC cycles, so it gets a day of grace."""

import contextlib

import pytest
import trio

from dfs.admin.membership import complete_states
from dfs.base.ids import ROOT_INO
from dfs.client.history import changes
from dfs.client.history.restore_points import current_state
from dfs.client.lifetime import open_filesystem
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.client.reintegration import old_view
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import create_snapshot
from dfs.volume import entries, items
from dfs.volume.localtxn import LocalTxn
from dfs.volume.retention import DEFAULT
from dfs.volume.trees.tree import Missing
from tests.sim.client_scene import FLOCK
from tests.unit.client.support import read_file, write_file
from tests.unit.metadata.gc.gc_cluster import SIZE, gc_cluster


async def minutes(gc, count, *, urgent=False):
    """Run cycles at their usual pace. Urgent ones, as after `dfs gc run`, give no grace."""
    for _ in range(count):
        report = await gc.round(urgent=urgent)
        await trio.sleep(55)
    return report


@contextlib.asynccontextmanager
async def mount(gc, name, **options):
    """A mount that ends as in a crash, because it may be fenced."""
    cluster = gc.world.connect(name)
    info = await open_volume_by_name(cluster, "v")
    failure = None
    with trio.CancelScope() as scope:
        async with open_filesystem(
            cluster, info.volume_id, gc.world.make_chunk_client, mode="rw", **options
        ) as fs:
            try:
                yield fs
            except AssertionError as e:
                failure = e
            scope.cancel()
            await trio.lowlevel.checkpoint()
    if failure:
        raise failure


async def saved_files(gc):
    found = {}

    async def walk(fs, ino):
        for name, _, attr in await fs.list(ino):
            if attr.is_dir:
                await walk(fs, attr.ino)
            else:
                found[name] = await read_file(fs, attr.ino)

    async with gc.world.filesystem(gc.world.connect("checker"), "v", mode="ro") as fs:
        if top := await fs.find(ROOT_INO, b"lost+found"):
            await walk(fs, top.ino)
    return found


async def test_a_suspended_laptop_saves_its_whole_file_after_a_conflict():
    """The copy needs the part that the laptop committed just before it was suspended."""
    async with gc_cluster(history=DEFAULT) as gc, mount(gc, "laptop", warm=True) as laptop:
        data = gc.world.random.randbytes(SIZE)
        await minutes(gc, 2)
        attr, handle = await laptop.create(ROOT_INO, b"report", 0o644)
        await laptop.write(handle, 0, data)
        await laptop.fsync(handle)
        await laptop.session.commit_pending()
        gc.world.network.isolate("laptop")
        await laptop.write(handle, 0, b"unsynced")
        async with gc.world.filesystem(gc.world.connect("other"), "v") as other:
            theirs = await other.open(attr.ino, writable=True)
            await other.write(theirs, 0, bytes([1]) * SIZE)
            await other.fsync(theirs)
            await other.release(theirs)
        await minutes(gc, 4)
        gc.world.network.heal()
        await trio.sleep(60)
        copy = (await saved_files(gc))[b"report"]
        is_whole = copy == b"unsynced" + data[8:]
        assert is_whole, f"{len(copy)} bytes, of which {copy.count(0)} are zeros"


@pytest.mark.parametrize("urgent", [False, True])
@pytest.mark.parametrize("has_conflict", [False, True])
async def test_a_suspended_laptop_keeps_its_work_although_its_tree_was_intermediate(
    has_conflict, urgent
):
    """A mount prefetches only those nodes of a checkpoint that it has used itself."""

    async def fill(fs, top, prefix, count):
        for n in range(count):
            await write_file(fs, top, b"%s-%d-" % (prefix, n) + b"x" * 100, b"")
        await fs.session.commit_pending()

    async with gc_cluster(history=DEFAULT) as gc, mount(gc, "laptop", warm=True) as laptop:
        await minutes(gc, 2)
        async with gc.world.filesystem(gc.world.connect("other"), "v") as other:
            top = (await other.mkdir(ROOT_INO, b"shared", 0o755)).ino
            ino = await write_file(other, top, b"report", b"first version")
            await other.session.commit_pending()
            await laptop.lookup(ROOT_INO, b"shared")
            await laptop.lookup(top, b"report")
            handle = await laptop.open(ino, writable=True)
            await laptop.lock(handle, FLOCK)
            await laptop.read(handle, 0, 100)
            await fill(other, top, b"a", 1000)
            # As an update of the sums, `dfs log` or 16 MiB of journal do.
            await force_checkpoint(gc.cluster, other.session.volume, entries.BARRIER)
            await trio.sleep(15)
            await laptop.write(handle, 0, b"an hour's work")
            gc.world.network.isolate("laptop")
            if has_conflict:
                theirs = await other.open(ino, writable=True)
                await other.lock(theirs, FLOCK, wait=True)  # This ends the laptop's session.
                await other.write(theirs, 0, b"other")
                await other.fsync(theirs)
                await other.release(theirs)
            await fill(other, top, b"b", 100)
        await minutes(gc, 4, urgent=urgent)
        gc.world.network.heal()
        await trio.sleep(60)
        if has_conflict:
            assert [*(await saved_files(gc)).values()] == [b"an hour's work"]
        else:
            await laptop.fsync(handle)
            assert await read_file(laptop, ino) == b"an hour's work"


@pytest.mark.parametrize("unreadable", ["path", "extents", "inode"])
async def test_buffered_writes_are_saved_whatever_is_left_of_the_old_tree(unreadable, monkeypatch):
    """Which nodes a mount has cached depends on the tree's shape, so the test chooses the loss."""
    collected = {"path": [items.ENTRY], "extents": [items.EXTENT]}.get(
        unreadable, [items.ENTRY, items.EXTENT, items.INODE]
    )

    class CollectedTxn(LocalTxn):
        def get(self, key):
            self.require(key)
            return super().get(key)

        def _scan(self, group, *args):
            self.require(group)
            return super()._scan(group, *args)

        def require(self, key):
            if key[8] in collected:
                raise Missing(absent)

    async with gc_cluster(history=DEFAULT) as gc, mount(gc, "laptop", warm=True) as laptop:
        absent = gc.world.random.randbytes(len(laptop.session.view.root) or 32)
        attr, handle = await laptop.create(ROOT_INO, b"report", 0o644)
        await laptop.write(handle, 0, b"first version")
        await laptop.fsync(handle)
        await laptop.lock(handle, FLOCK)
        await laptop.session.commit_pending()
        gc.world.network.isolate("laptop")
        await laptop.write(handle, 0, b"final")
        async with gc.world.filesystem(gc.world.connect("other"), "v") as other:
            theirs = await other.open(attr.ino, writable=True)
            await other.lock(theirs, FLOCK, wait=True)
            await other.release(theirs)
        monkeypatch.setattr(old_view, "LocalTxn", CollectedTxn)
        gc.world.network.heal()
        await trio.sleep(60)
        (copy,) = (await saved_files(gc)).values()
        is_whole = unreadable == "path"
        # The first version is in no tree yet, but the copy needs the inode for its size.
        assert copy == (b"final" if unreadable == "inode" else b"final version")
        assert ("(saved as" if is_whole else "(partly saved as") in laptop.crashes.message
        assert ("/(unknown path)/" in laptop.crashes.message) == (unreadable != "extents")


@pytest.mark.parametrize("is_new", [False, True])
async def test_closed_work_is_saved_although_the_old_tree_has_expired(is_new):
    """Under a write lease, the data of a closed file is in the view, and no longer in a buffer."""
    work = b"an hour's work"

    async def overwrite(fs, ino, data):
        handle = await fs.open(ino, writable=True)
        await fs.write(handle, 0, data)
        await fs.fsync(handle)
        await fs.release(handle)

    async with gc_cluster(history="1m:2m") as gc, mount(gc, "laptop") as laptop:
        ino = await write_file(laptop, ROOT_INO, b"report", b"first version")
        await minutes(gc, 2)
        for n in range(30):  # These earn it the write lease.
            await write_file(laptop, ROOT_INO, b"%d" % n, b"")
        await laptop.session.commit_pending()
        handle = await laptop.open(ino, writable=True)
        gc.world.network.isolate("laptop")
        with trio.fail_after(1):
            await laptop.write(handle, 0, b"x" if is_new else work)
            await laptop.flush(handle)
            await laptop.release(handle)
            if is_new:
                _, handle = await laptop.create(ROOT_INO, b"new", 0o644)
                await laptop.write(handle, 0, work)
                await laptop.flush(handle)
                await laptop.release(handle)
        laptop.session.shrink_nodes(0)
        async with gc.world.filesystem(gc.world.connect("other"), "v") as other:
            for n in range(8):
                await overwrite(other, ino, b"version %d" % n)
                await minutes(gc, 1)
        gc.world.network.heal()
        await trio.sleep(90)
        assert work in (await saved_files(gc)).values(), laptop.crashes.message


@pytest.mark.parametrize(
    ("history", "urgent"),
    [(DEFAULT, False), (DEFAULT, True), ("none", False)],
    ids=["grace", "urgent", "no-history"],
)
async def test_the_check_after_a_recovery_finds_no_damage_in_a_busy_volume(
    history, urgent, monkeypatch
):
    """With `--yes`, `dfs cluster recover` rolls such a volume back, and ends its sessions."""
    find_missing = complete_states.find_missing
    async with gc_cluster(history=history) as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:

            async def slowly(*args):
                if history == "none":
                    await minutes(gc, 1)  # The cycle counts the tree that is being checked.
                await gc.remove(fs, b"passing")
                await gc.write(fs, b"passing")
                await minutes(gc, 3, urgent=urgent)
                return await find_missing(*args)

            await gc.write(fs, b"kept")
            await minutes(gc, 2)
            await gc.write(fs, b"passing")
            monkeypatch.setattr(complete_states, "find_missing", slowly)
            async with open_registry(gc.world.connect("recover")) as volumes:
                found = await complete_states.find_incomplete(volumes, await volumes.find("v"))
        failure = gc.world.clock.time_ns()
        assert found is None, f"{found.examples}; unasked rollback: {found.only_lagged(failure)}"


async def test_a_users_long_diff_of_a_busy_volume_finishes(monkeypatch):
    async def is_a_user(_cluster):
        return {}

    async def and_then_wait(*args, **options):
        state = await current_state(*args, **options)
        await gc.write(fs, b"later")
        await minutes(gc, 3)
        return state

    async with gc_cluster(history=DEFAULT) as gc:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"old")
            await minutes(gc, 2)
            cluster = gc.world.connect("user")
            async with open_registry(cluster) as volumes:
                old = await create_snapshot(volumes, "v", "old")
                info = await volumes.find("v")
            await gc.write(fs, b"new")
            monkeypatch.setattr(changes, "granted_volumes", is_a_user)
            monkeypatch.setattr(changes, "current_state", and_then_wait)
            session = FixedSession(cluster, info.volume_id, info.params, b"", 0)
            found = await changes.pinned_changes(session, "v", old, None, lambda *_: None)
        assert (b"new",) in [change.path for change in found]
