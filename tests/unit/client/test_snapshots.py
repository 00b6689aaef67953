"""Snapshots and clones in a whole simulated cluster."""

from functools import partial
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO, SYSTEM_VOLUME
from dfs.client import snapshots, states
from dfs.client.registry import open_registry
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.session import open_session
from dfs.client.snapshots import (
    MAX_SNAPSHOTS,
    clone_volume,
    create_snapshot,
    delete_snapshot,
    find_snapshot,
    list_snapshots,
)
from dfs.client.states import State
from dfs.errors import AlreadyExists, FsError, InUse, InvalidArgument, NotFound, VolumeNotFound
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import items
from dfs.volume.entries import NEXT
from dfs.volume.view import Missing, NodeCache, View
from tests.unit.client.volume_files import read, write


async def names_in(cluster, root, salt):
    """The names in the root directory of a kept tree."""
    view = View(NodeCache(), root, 1, salt)
    while True:
        try:
            found = view.begin().scan(items.group(ROOT_INO, items.ENTRY))
        except Missing as e:
            view.nodes.add(await cluster.blobs.get_many(list(e.hashes)))
        else:
            return [entry[0] for _, value in found for entry in items.decode_entries(value)]


async def test_a_snapshot_has_all_earlier_commits_and_no_later_ones():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        cluster = world.connect("c")
        async with open_registry(cluster) as volumes:
            info = await volumes.find("v")
            async with (
                world.filesystem(world.connect("a"), "v") as a,
                world.filesystem(world.connect("b"), "v") as b,
            ):
                await a.mkdir(ROOT_INO, b"from-a", 0o755)
                await b.mkdir(ROOT_INO, b"from-b", 0o755)
                made = await create_snapshot(volumes, "v", "first", by="me")
                await a.mkdir(ROOT_INO, b"later", 0o755)
            assert sorted(await names_in(cluster, made.root, info.params["salt"])) == [
                b"from-a",
                b"from-b",
            ]
            assert (made.name, made.made_by) == ("first", ("me",))
            assert await find_snapshot(volumes, "v", "first") == made
            unnamed = [await create_snapshot(volumes, "v") for _ in range(3)]
            assert unnamed[0].name.endswith("Z")
            assert [s.name for s in unnamed[1:]] == [f"{unnamed[0].name}-{n}" for n in (2, 3)]
            assert await list_snapshots(volumes, "v") == [made, *unnamed]
            with pytest.raises(AlreadyExists, match="first"):
                await create_snapshot(volumes, "v", "first")
            assert await delete_snapshot(volumes, "v", "first") == made
            assert await list_snapshots(volumes, "v") == unnamed
            with pytest.raises(NotFound, match="snapshot list v"):
                await delete_snapshot(volumes, "v", "first")


@pytest.mark.parametrize("name", ["", ".", "a/b", "-x", "é", "x" * 128, "a b", "a:b"])
def test_invalid_snapshot_names_are_refused(name):
    with pytest.raises(InvalidArgument, match="1 to 127"):
        snapshots.check_snapshot_name(name)


@pytest.mark.full
@pytest.mark.parametrize("blind", [False, True])
async def test_a_client_that_sleeps_between_the_tree_and_its_row_asks_again(monkeypatch, blind):
    """The tree may be collected while the client sleeps.

    The leader of the system volume must detect that, or it would accept the old tree.
    """
    if blind:
        monkeypatch.setattr("dfs.volume.conflict_window.ConflictWindow.mark", lambda *_: None)
    marks = []

    async def sleepy(cluster, volume, **options):
        found = await force_checkpoint(cluster, volume, **options)
        marks.append(found)
        if len(marks) == 1:
            async with open_session(cluster, volume) as session:
                await session.transact(
                    lambda txn: txn.put(items.QUOTA_KEY, items.encode_quota(9, 9))
                )
            for _ in range(3):
                assert await force_checkpoint(cluster, volume) != found
                await force_checkpoint(world.connect("collector"), SYSTEM_VOLUME, NEXT)
            await trio.sleep(60)
        return found

    monkeypatch.setattr(snapshots, "force_checkpoint", sleepy)
    async with make_whole_cluster(Random(2)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            made = await create_snapshot(volumes, "v", "s")
    assert len(marks) == (1 if blind else 2)
    assert (made.root == marks[0].root) is blind


async def test_a_gc_cycle_that_begins_while_the_row_is_in_flight_is_a_conflict():
    async with (
        make_whole_cluster(Random(3)) as world,
        open_session(world.connect("c"), SYSTEM_VOLUME) as session,
    ):
        before = session.view.seq
        await force_checkpoint(world.connect("collector"), SYSTEM_VOLUME, NEXT)
        bases = []

        def op(txn):
            if not bases:
                txn.base = before  # suspended since then
            bases.append(txn.base)
            txn.reads(items.ROUND_KEY)
            states.put_snapshot(txn, b"v" * 16, State(1, 1, b"", "s"))

        await session.transact(op)
        assert len(bases) == 2


async def test_a_volume_with_snapshots_is_deleted_by_force_and_leaves_no_rows():
    async with make_whole_cluster(Random(4)) as world:
        for name in ("v", "other"):
            await world.create_volume(name)
        async with open_registry(world.connect("c")) as volumes:
            info = await volumes.find("v")
            await create_snapshot(volumes, "v", "s")
            await create_snapshot(volumes, "other", "s")
            await volumes.session.transact(
                lambda txn: states.put_history(txn, info.volume_id, State(3, 4, b""))
            )
            with pytest.raises(InUse, match=r"has 1 snapshot, .*: delete it first"):
                await volumes.delete("v")
            assert len(await list_snapshots(volumes, "v")) == 1
            await volumes.delete("v", force=True)
            with pytest.raises(VolumeNotFound):
                await list_snapshots(volumes, "v")
            for kept in (states.history, states.snapshots):
                assert await volumes.session.read(partial(kept, volume_id=info.volume_id)) == []
            assert len(await list_snapshots(volumes, "other")) == 1


@pytest.mark.full
async def test_ten_thousand_snapshots_are_the_limit():
    async with make_whole_cluster(Random(5)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            first = await create_snapshot(volumes, "v")
            volume_id = (await volumes.find("v")).volume_id

            def fill(txn):
                for number in range(1, MAX_SNAPSHOTS - 1):
                    more = first._replace(name=f"s{number}", time=first.time + number)
                    states.put_snapshot(txn, volume_id, more)

            await volumes.session.transact(fill)
        async with open_registry(world.connect("d")) as volumes:
            last = await create_snapshot(volumes, "v")
            found = await list_snapshots(volumes, "v")
            assert (found[0], found[-1], len(found)) == (first, last, 10_000)
            with pytest.raises(InvalidArgument, match="10000 snapshots, which is the limit"):
                await create_snapshot(volumes, "v")
            await volumes.delete("v", force=True)
            assert await volumes.read(partial(states.count, volume_id=volume_id)) == 0


@pytest.mark.parametrize("of_snapshot", [True, False])
async def test_a_clone_is_complete_and_independent(of_snapshot):
    async with make_whole_cluster(Random(6)) as world:
        await world.create_volume("v")
        cluster = world.connect("c")
        async with open_registry(cluster) as volumes:
            async with world.filesystem(world.connect("a"), "v") as fs:
                await fs.release(await write(fs, b"kept", b"k" * 70_000))
                gone = await write(fs, b"gone", b"g" * 70_000)
                await fs.unlink(ROOT_INO, b"gone")  # and still open
                await fs.session.commit_pending()
                kept = await create_snapshot(volumes, "v", "s")
                made = await clone_volume(volumes, "v", "new", kept if of_snapshot else None)
                usage = (await fs.statfs()).used
                await fs.unlink(ROOT_INO, b"kept")
                await fs.release(gone)
            assert made.state == "created"
            assert "root" not in made.params
            await volumes.delete("v", force=True)
        async with world.filesystem(world.connect("b"), "new") as fs:
            assert await read(fs, b"kept") == b"k" * 70_000
            with pytest.raises(FsError):
                await fs.lookup(ROOT_INO, b"gone")
            handle = await write(fs, b"own", b"o")
            await fs.release(handle)
            await trio.sleep(1)
            stats = await fs.statfs()
            assert (usage, stats.used, stats.inodes) == (140_000, 70_001, 3)  # orphans are purged


async def test_an_interrupted_clone_resumes_and_keeps_its_tree(monkeypatch):
    async with make_whole_cluster(Random(7)) as world:
        for name in ("v", "other"):
            await world.create_volume(name)
        async with open_registry(world.connect("c")) as volumes:
            finish = type(volumes).finish

            async def stop(*_):
                raise ConnectionError("killed")

            monkeypatch.setattr(type(volumes), "finish", stop)
            with pytest.raises(ConnectionError):
                await clone_volume(volumes, "v", "new")
            monkeypatch.setattr(type(volumes), "finish", finish)
            half = next(v for v in await volumes.list() if v.name == "new")
            assert half.state == "creating"
            with pytest.raises(VolumeNotFound, match="volume clone"):
                await volumes.find("new")
            with pytest.raises(AlreadyExists, match="other options"):
                await clone_volume(volumes, "other", "new")
            with pytest.raises(AlreadyExists, match="other options"):
                await volumes.create("new")
            async with open_session(world.connect("d"), (await volumes.find("v")).volume_id) as s:
                await s.transact(lambda txn: txn.put(items.QUOTA_KEY, items.encode_quota(9, 9)))
            done = await clone_volume(volumes, "v", "new")
            assert done.volume_id == half.volume_id
            with pytest.raises(AlreadyExists):
                await clone_volume(volumes, "v", "new")
            for given_up in (State(7, 1, b"r" * 32, "absent"), State(7, 1, b"r" * 32)):
                with pytest.raises(NotFound, match="no longer exists"):
                    await clone_volume(volumes, "v", "newer", given_up)


async def test_an_automatic_restore_point_can_become_a_snapshot():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("v")
        async with open_registry(world.connect("c")) as volumes:
            info = await volumes.find("v")
            made = await create_snapshot(volumes, "v", "now")
            kept = made._replace(name="", made_by=())
            put = partial(states.put_history, volume_id=info.volume_id, state=kept)
            await volumes.session.transact(put)
            await delete_snapshot(volumes, "v", "now")
            good = await create_snapshot(volumes, "v", "good", by="me", state=kept)
            assert good == kept._replace(name="good", made_by=("me",))
            drop = partial(states.drop_history, volume_id=info.volume_id, seq=kept.seq)
            await volumes.session.transact(drop)
            assert await list_snapshots(volumes, "v") == [good]
            await delete_snapshot(volumes, "v", "good")
            with pytest.raises(NotFound, match="no longer exists"):
                await create_snapshot(volumes, "v", "late", state=kept)
