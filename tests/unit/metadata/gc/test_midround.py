"""Clients act during a GC cycle, or before the first one."""

from functools import partial

import pytest
import trio

from dfs.client import states
from dfs.client.fsck import fsck
from dfs.client.registry import Registry, open_registry
from dfs.client.rollback import roll_back
from dfs.client.snapshots import clone_volume, create_snapshot, delete_snapshot, find_snapshot
from dfs.errors import NotFound
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from tests.unit.metadata.gc.gc_cluster import gc_cluster
from tests.unit.metadata.gc.interruption import Interrupted


@pytest.mark.full
@pytest.mark.parametrize("how", ["rolled back", "cloned"])
async def test_a_snapshot_that_became_a_volume_may_be_deleted_at_once(monkeypatch, how):
    await delete_during_cycle(monkeypatch, how)


@pytest.mark.full
async def test_the_mutant_given_up_loses_the_data_of_such_a_volume(monkeypatch):
    async def list_nothing(*_):
        return {}

    monkeypatch.setattr(GcCycle, "_listed", list_nothing)
    with pytest.raises(ExceptionGroup) as raised:
        await delete_during_cycle(monkeypatch, "rolled back")
    assert raised.group_contains(NotFound, match="on none of their replicas")


async def delete_during_cycle(monkeypatch, how):
    async with gc_cluster() as gc, open_registry(gc.world.connect("o")) as volumes:
        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"old")
            made = await create_snapshot(volumes, "v", "s")
            await gc.remove(fs, b"old")
            await gc.write(fs, b"new")
        await gc.round(5)
        name, finish = "v", Registry.finish
        if how == "cloned":  # its name is there when the round begins, and nothing else
            name = "clone"

            async def stop(*_):
                raise ConnectionError("for now")

            monkeypatch.setattr(Registry, "finish", stop)
            with pytest.raises(ConnectionError):
                await clone_volume(volumes, "v", name, made)

        async def then():
            if how == "cloned":
                half = next(info for info in await volumes.list() if info.name == name)
                await finish(volumes, half)
            else:
                await roll_back(volumes, "v", "s")
            await delete_snapshot(volumes, "v", "s")

        await Interrupted(gc.cluster, gc.counts, then=then).run()
        await gc.round(4)
        async with gc.world.filesystem(gc.world.connect("d"), name) as fs:
            assert await gc.read(fs, b"old") == gc.data[b"old"]


@pytest.mark.full
async def test_a_snapshot_is_asked_for_again_when_its_tree_may_have_gone(monkeypatch):
    """It was asked for before the volume was marked, and is listed after the trees were looked up."""
    async with (
        gc_cluster() as gc,
        open_registry(gc.world.connect("o")) as volumes,
        gc.world.filesystem(gc.world.connect("c"), "v") as fs,
        trio.open_nursery() as nursery,
    ):
        await gc.write(fs, b"old")
        await gc.round(5)  # nothing of it is young any more
        asked, listed, made = trio.Event(), trio.Event(), trio.Event()
        transact = volumes.session.transact

        async def later(*args):
            asked.set()
            await listed.wait()
            return await transact(*args)

        monkeypatch.setattr(volumes.session, "transact", later)

        async def snapshot():
            await create_snapshot(volumes, "v", "s")
            made.set()

        class Slow(GcCycle):
            async def _mark_all(self, infos, number):
                if not asked.is_set():
                    nursery.start_soon(snapshot)
                    await asked.wait()
                    await gc.remove(fs, b"old")
                    await gc.write(fs, b"new")
                return await super()._mark_all(infos, number)

            async def _count(self, roots):
                listed.set()
                await made.wait()
                await super()._count(roots)

        await Slow(gc.cluster, gc.counts, urgent=True).run()
        monkeypatch.undo()
        await gc.round(4, urgent=True)
        await clone_volume(volumes, "v", "then", await find_snapshot(volumes, "v", "s"))
        async with gc.world.filesystem(gc.world.connect("d"), "then") as then:
            assert await gc.read(then, b"new") == gc.data[b"new"]


@pytest.mark.full
async def test_a_collector_that_slept_lists_no_tree_that_another_one_has_collected():
    async with gc_cluster(history="1s:1h") as gc, open_registry(gc.cluster) as volumes:
        history = partial(states.history, volume_id=(await volumes.find("v")).volume_id)

        def give_up(txn):
            for state in history(txn):
                states.drop_history(txn, history.keywords["volume_id"], state.seq)

        async with gc.world.filesystem(gc.world.connect("c"), "v") as fs:
            await gc.write(fs, b"old")

            async def then():
                await gc.remove(fs, b"old")
                await gc.round(5, urgent=True)
                await volumes.session.transact(give_up)

            sleeper = gc.world.connect("sleeper")
            await Interrupted(sleeper, RefCounts(":memory:"), then=then).run()
        assert await volumes.read(history) == []
        await gc.round(2)
        assert len(await volumes.read(history)) == 1


@pytest.mark.full
async def test_uploads_in_flight_at_the_start_of_the_first_cycle_are_spared():
    async with gc_cluster() as gc, gc.world.filesystem(gc.world.connect("c"), "v") as fs:
        real = fs._chunks.sync

        async def sync(*args):  # the chunk is there, and its commit comes after the round
            await real(*args)
            report = await gc.round(urgent=True)
            assert (report.round, report.deleted) == (1, 0)

        fs._chunks.sync = sync
        await gc.write(fs, b"file", 3 << 20)
        fs._chunks.sync = real
        await gc.round(3, urgent=True)
        assert (await fsck(gc.cluster, "v", all_copies=True)).ok


@pytest.mark.full
async def test_a_collector_goes_on_after_others_while_a_node_is_down():
    """Trees that it counted may have been deleted since, but not at the node that is down."""
    async with gc_cluster() as gc, gc.world.filesystem(gc.world.connect("c"), "v") as fs:
        for i in range(4):
            await gc.write(fs, b"f%d" % i)
        await gc.round(2)
        earlier, gc.counts = gc.counts, RefCounts(":memory:")
        await gc.remove(fs, b"f0", b"f1")
        gc.world.machines[0].crash()
        await gc.round(6, urgent=True)
        assert gc.chunks() == [2, 2]
        gc.counts = earlier
        await gc.remove(fs, b"f2")
        await gc.round(4, urgent=True)
        assert gc.chunks() == [1, 1]
