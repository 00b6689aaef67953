"""Hard sessions wait out outages of a whole cluster, in virtual time."""

import contextlib
import errno
from math import inf
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.data.writing import dirty
from dfs.client.reintegration import moved_directories
from dfs.client.reintegration.old_view import read_view
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.session.view.fixed import FixedSession
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import FsError, NotFound
from dfs.testing.simulator.disk import SimDisk
from dfs.volume import items
from tests.sim.hard_scene import LOCK, cluster_with_volume, mount, put

CLIENTS = ("a", "b")
OUTAGES = ("power", "followers", "chunkservers", "network", "clients")


async def outage(world, kind, seconds, leader=None):
    machines = [machine.names() for machine in world.machines]
    if kind == "chunkservers":
        world.network.partition([CLIENTS, [chunkserver for _, chunkserver in machines]])
    elif kind == "network":
        world.network.partition([CLIENTS, *machines])
    elif kind == "clients":
        world.network.partition([CLIENTS, [name for names in machines for name in names]])
    else:
        for machine in world.machines:
            if kind == "power" or machine.number != leader:
                machine.crash()
    await trio.sleep(seconds)
    world.network.heal()
    for machine in world.machines:
        if not machine.up:
            await machine.start()


async def content(fs, name, parent=ROOT_INO):
    handle = await fs.open((await fs.lookup(parent, name)).ino)
    try:
        return bytes(await fs.read(handle, 0, 1 << 24))
    finally:
        await fs.release(handle)


async def work(fs, name, random, stop, written):
    """Run operations that fail or leave traces if they are repeated, and count under a lock."""
    home = (await fs.mkdir(ROOT_INO, name, 0o755)).ino
    _, log = await fs.create(home, b"log", 0o644)
    counter = await fs.open((await fs.lookup(ROOT_INO, b"counter")).ino, writable=True)
    while not stop.is_set():
        written.append(random.randbytes(random.choice((10, 20_000))))
        await fs.append(log, written[-1])
        await fs.mkdir(home, b"new", 0o755)
        await fs.rename(home, b"new", home, b"%d" % len(written))
        if random.random() < 0.5:
            await fs.fsync(log)
        await fs.lock(counter, LOCK)
        value = int(bytes(await fs.read(counter, 0, 20)))
        await trio.sleep(random.uniform(0, 0.3))
        await fs.write(counter, 0, b"%d" % (value + 1))
        await fs.unlock(counter, LOCK)


async def run_through_outage(seed, kind, modes, seconds, deadline=inf):
    random, stop, written = Random(seed), trio.Event(), {}
    async with cluster_with_volume(seed) as world:
        async with contextlib.AsyncExitStack() as stack:
            mounts = [
                await stack.enter_async_context(mount(world, name, mode=mode, deadline=deadline))
                for name, mode in zip(CLIENTS, modes, strict=False)
            ]
            await put(mounts[0], b"counter", b"0")
            async with trio.open_nursery() as nursery:
                for fs, name in zip(mounts, (b"a", b"b"), strict=False):
                    nursery.start_soon(work, fs, name, random, stop, written.setdefault(name, []))
                await trio.sleep(random.uniform(0.5, 4))
                await outage(world, kind, seconds, mounts[0].session.statistics()["owner"])
                nursery.cancel_scope.relative_deadline = 90
                await trio.sleep(2)
                stop.set()
            assert not nursery.cancel_scope.cancelled_caught, "the operations did not resume"
            assert [fs.session.generation for fs in mounts] == [1] * len(modes)
        async with mount(world, "reader", mode="ro") as fs:
            assert int(await content(fs, b"counter")) == sum(map(len, written.values()))
            for name, records in written.items():
                home = await fs.lookup(ROOT_INO, name)
                assert home.nlink == 2 + len(records)
                assert await content(fs, b"log", home.ino) == b"".join(records)


async def test_an_exclusive_session_waits_out_a_power_cut():
    await run_through_outage(1, "power", ["rwx"], 180)


@pytest.mark.full
@pytest.mark.parametrize("kind", OUTAGES)
async def test_two_sessions_keep_their_locks_and_apply_each_operation_once(kind):
    await run_through_outage(2, kind, ["rw", "rw"], 70)


async def test_two_sessions_that_are_cut_off_together_keep_their_subtree_leases():
    await run_through_outage(4, "clients", ["rw", "rw"], 700)


@pytest.mark.slow
@pytest.mark.parametrize("modes", ["rwx", "rw", "rw rw"])
@pytest.mark.parametrize("kind", OUTAGES)
@pytest.mark.sweep(range(5))  # one for each length
async def test_outages_of_all_kinds_and_lengths(seed, kind, modes):
    await run_through_outage(seed, kind, modes.split(), (16, 35, 70, 200, 700)[seed % 5])


@pytest.mark.slow
async def test_an_outage_that_is_longer_than_the_life_of_an_idle_session():
    await run_through_outage(1, "power", ["rwx"], 25 * 3600)


@pytest.mark.full
async def test_the_same_workload_fails_with_a_deadline():
    with pytest.raises(ExceptionGroup) as caught:
        await run_through_outage(1, "power", ["rwx"], 180, deadline=30)
    assert caught.group_contains(FsError)


@pytest.mark.full
@pytest.mark.parametrize("cached_tree", [False, True])
async def test_a_read_waits_for_tree_nodes_and_chunks(cached_tree):
    data = Random(1).randbytes(100_000)
    async with cluster_with_volume() as world:
        async with mount(world, "a") as fs:
            await put(fs, b"file", data)
        await force_checkpoint(fs.session.cluster, fs.session.volume)
        async with mount(world, "b", mode="rwx") as fs:
            await fs.lookup(ROOT_INO, b"file")
            if not cached_tree:
                fs.session.shrink_nodes(0)
            world.nursery.start_soon(outage, world, "power" if not cached_tree else OUTAGES[2], 70)
            await trio.sleep(0.001)
            assert await content(fs, b"file") == data


@pytest.mark.full
async def test_lost_data_gives_eio_once_all_servers_have_answered():
    async with cluster_with_volume() as world:
        async with mount(world, "a") as fs:
            await put(fs, b"file", Random(1).randbytes(100_000))
        async with mount(world, "b") as fs:
            for machine in world.machines:
                machine.crash()
                machine.disks[CHUNK] = SimDisk(Random(1))
            await outage(world, "power", 1)
            with trio.fail_after(30), pytest.raises(FsError) as caught:
                await content(fs, b"file")
            assert caught.value.errno == errno.EIO


@pytest.mark.full
@pytest.mark.parametrize("mode", ["rwx", "rw"])
async def test_a_session_is_fenced_when_another_has_taken_over(mode):
    async with cluster_with_volume() as world:
        with trio.CancelScope() as crash:
            async with mount(world, "a", mode=mode) as old:
                await put(old, b"file", b"synced")
                handle = await old.open((await old.lookup(ROOT_INO, b"file")).ino, writable=True)
                world.network.isolate("a")
                await old.write(handle, 0, b"zombie")
                await trio.sleep(16)
                async with mount(world, "b", mode="rwx") as new:
                    world.network.heal()
                    with trio.fail_after(60), pytest.raises(FsError) as caught:
                        await old.fsync(handle)
                    assert caught.value.errno == errno.EIO
                    assert await content(new, b"file") == b"synced"
                crash.cancel()


async def test_an_exclusive_client_returns_although_its_old_tree_was_collected(monkeypatch):
    async def collected(*_):
        raise NotFound("the tree of the lost session was collected")

    monkeypatch.setattr(moved_directories, "read_view", collected)
    name = "a (process 1, since 12:00)"  # Only a client with such a unique name may return.
    async with (
        cluster_with_volume() as world,
        world.filesystem(world.connect("a"), "v", mode="rwx", deadline=inf, name=name) as fs,
    ):
        top = (await fs.mkdir(ROOT_INO, b"top", 0o755)).ino
        _, handle = await fs.create(top, b"table", 0o644)
        await fs.write(handle, 0, b"old")
        await fs.fsync(handle)
        await trio.sleep(5)
        first_session = fs.session.sid
        world.network.isolate("a")
        await fs.write(handle, 0, b"new")
        await fs.flush(handle)
        await trio.sleep(30)
        async with mount(world, "reader", mode="ro"):
            await trio.sleep(40)
        world.network.heal()
        await fs.fsync(handle)
        await fs.release(handle)
        assert fs.session.sid != first_session
        assert await content(fs, b"table", top) == b"new"


async def test_writers_block_at_the_limit_and_closing_names_the_lost_file(monkeypatch):
    monkeypatch.setattr(dirty, "MAX_DIRTY", 100_000)

    async def write_during_outage(world):
        async with mount(world, "a") as fs:
            await put(fs, b"synced", b"data")
            _, handle = await fs.create(ROOT_INO, b"unsynced", 0o644)
            await fs.fsync(handle)
            for machine in world.machines:
                machine.crash()
            with trio.move_on_after(60):
                for _ in range(10):
                    await fs.append(handle, bytes(30_000))
            sizes.append(fs.files.dirty.size)

    sizes = []
    async with cluster_with_volume() as world:
        with trio.fail_after(100), pytest.raises(FsError, match="were lost in /unsynced:"):
            await write_during_outage(world)
    assert sizes == [120_000]


async def test_the_append_of_a_killed_program_is_committed_once():
    async with cluster_with_volume() as world, mount(world, "a", delegate=False) as fs:
        _, handle = await fs.create(ROOT_INO, b"log", 0o644)
        await fs.append(handle, b"once")
        world.network.isolate("a")
        with trio.move_on_after(2):
            await fs.fsync(handle)
        world.network.heal()
        await fs.fsync(handle)
        assert await content(fs, b"log") == b"once"


@pytest.mark.full
@pytest.mark.parametrize("deadline", [5, inf])
async def test_a_session_leaves_a_collected_tree_while_a_node_is_down(deadline):
    async with cluster_with_volume() as world:

        async def checkpoint_with(name):
            async with mount(world, "a") as writer:
                await put(writer, name, name)
            await force_checkpoint(writer.session.cluster, writer.session.volume)

        await checkpoint_with(b"old")
        async with mount(world, "b", mode="ro", deadline=deadline) as fs:
            world.network.partition([["b"], [x for m in world.machines for x in m.names()]])
            await checkpoint_with(b"new")
            for node in world.nodes(METADATA):
                assert await node.blobs.discard([fs.session.view.root], lambda: True)
            fs.session.shrink_nodes(0)
            world.machines[0].crash()
            world.network.heal()
            with trio.fail_after(100):
                await fs.session.fetch([fs.session.view.root])
                assert await content(fs, b"new") == b"new"


@pytest.mark.full
async def test_a_restore_point_waits_for_its_own_tree():
    async with cluster_with_volume() as world:
        async with mount(world, "a") as fs:
            await put(fs, b"file", b"data")
        live, root = fs.session, b"x" * 32
        await force_checkpoint(live.cluster, live.volume)
        world.machines[0].crash()
        fixed = FixedSession(live.cluster, live.volume, live.params, root, 0, deadline=inf)
        with trio.move_on_after(40) as waiting:
            await fixed.fetch([root])
        assert waiting.cancelled_caught
        assert fixed.view.root == root


@pytest.mark.full
async def test_changes_that_commit_after_their_callers_were_killed_are_whole_and_visible():
    async with cluster_with_volume() as world, mount(world, "a") as a, mount(world, "b") as b:

        async def kill(change):
            await put(b, b"other", b"")  # This keeps the write lease away from `a`.
            await b.unlink(ROOT_INO, b"other")
            await a.session.refresh(ROOT_INO)
            world.network.isolate("a")
            with trio.move_on_after(0.3) as caller:
                await change
            assert caller.cancelled_caught
            world.network.heal()
            await trio.sleep(8)
            await a.session.refresh(ROOT_INO)

        for fs in a, b:  # In a shared directory, the caller would die before its change is sent.
            fs.session.oplocks.stop_sharing(600)
        await put(a, b"file", b"AAAA")
        ino = (await a.lookup(ROOT_INO, b"file")).ino
        handle = await a.open(ino, writable=True)
        assert bytes(await a.read(handle, 0, 9)) == b"AAAA"
        await kill(a.clear(handle, 0, 2))
        assert bytes(await a.read(handle, 0, 9)) == b"\0\0AA"

        async def write_and_truncate():
            await a.write(handle, 4, b"BB")
            await a.open(ino, writable=True, truncate=True, refreshed=True)

        await kill(write_and_truncate())
        await a.fsync(handle)
        assert await content(b, b"file") in (b"", b"\0\0AABB")

        unnamed, handle = await a.create_unnamed(ROOT_INO, 0o644)
        await kill(a.link(unnamed.ino, ROOT_INO, b"named"))
        await a.write(handle, 0, b"later")
        await a.release(handle)
        assert await content(b, b"named") == b"later"
        assert a.files.table.files[ino].handles == 1


@pytest.mark.full
@pytest.mark.parametrize("down", [1, 2])
async def test_an_old_tree_counts_as_collected_unless_the_dead_nodes_may_hide_it(down):
    async with cluster_with_volume() as world:
        async with mount(world, "a") as writer:
            await put(writer, b"file", b"data")
        cluster, volume = writer.session.cluster, writer.session.volume
        await force_checkpoint(cluster, volume)
        async with mount(world, "b", mode="ro") as fs:
            old = FixedSession(cluster, volume, fs.session.params, b"x" * 32, 0).view
            for machine in world.machines[:down]:
                machine.crash()
            with trio.move_on_after(40) as waiting, pytest.raises(NotFound):
                await read_view(fs.session, old, lambda txn: txn.get(items.inode_key(ROOT_INO)))
            assert waiting.cancelled_caught == (down == 2)
