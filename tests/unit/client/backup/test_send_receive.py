"""A volume that is sent and received again, on whole simulated clusters."""

from dataclasses import replace
from random import Random

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client.backup import sending
from dfs.client.backup.format import TAIL, Cut, StreamWriter
from dfs.client.backup.receiving import ReceiveResult
from dfs.client.backup.source import ResumeToken
from dfs.client.backup.target import token
from dfs.client.fsck import fsck
from dfs.client.paths import list_directory, resolve
from dfs.client.registry import open_volume_by_name
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.client.snapshots import create_snapshot, find_snapshot, list_snapshots
from dfs.cluster.map import CHUNK, METADATA
from dfs.errors import (
    AlreadyExists,
    DfsError,
    DiskFull,
    InUse,
    InvalidArgument,
    NotFound,
    VolumeNotFound,
)
from dfs.metadata.leader.clients.foreign import UnusedSessionIds
from dfs.testing.clusters.whole_cluster import make_whole_cluster
from dfs.volume import entries, items
from dfs.volume.entries import FOREIGN, TIMELINE
from tests.unit.client.backup.streams import Parts, fill, reading, registry, send, take


@pytest.fixture(autouse=True)
def small_frames(monkeypatch):
    """Small volumes have many frames, too."""
    monkeypatch.setattr(sending, "ITEMS", 20)
    monkeypatch.setattr(sending, "BATCH_ITEMS", 50)


async def content(world, volume):
    """path -> bytes of what `fill` made."""
    found = {}
    async with world.filesystem(world.connect("reader"), volume) as fs:
        async for name, attr in list_directory(fs, ROOT_INO):
            if attr.is_dir:
                file = await fs.lookup(attr.ino, b"file")
                handle = await fs.open(file.ino)
                found[name + b"/file"] = bytes(await fs.read(handle, 0, 1 << 20))
                await fs.release(handle)
                assert await fs.getxattr(file.ino, b"user.number") == name[1:]
    return found


@pytest.mark.full
async def test_a_received_volume_is_the_one_that_was_sent():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            files = await fill(fs)
        async with registry(world) as volumes:
            made = await create_snapshot(volumes, "photos", "monday")
        stream = (await send(world, "photos", at="snapshot:monday")).all()
        received = await take(world, "copy", stream)
        assert received.items > 100
        assert received.chunks >= 5
        assert received.stored == 0  # the cluster has all of them
        assert await content(world, "copy") == files
        async with registry(world) as volumes:
            assert (await find_snapshot(volumes, "copy", "monday")).root == made.root
            assert (await list_snapshots(volumes, "photos")) == [made]
            report = await fsck(volumes.cluster, "copy")
        assert report.ok, report.lines()


async def root_of(world, volume):
    cluster = world.connect("asker")
    return (
        await force_checkpoint(cluster, (await open_volume_by_name(cluster, volume)).volume_id)
    ).root


@pytest.mark.full
async def test_another_cluster_gets_the_same_tree_and_only_then_the_volume():
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            files = await fill(fs)
        stream = (await send(world, "photos")).all()
        async with registry(world) as volumes:
            assert await list_snapshots(volumes, "photos") == []  # the pin is gone
        at, tries = 0, 0
        while at < len(stream):  # each attempt is cut later, and resumes from the previous one
            at += len(stream) // 7 + 1
            if at >= len(stream):
                break
            with pytest.raises(Cut):
                await take(other, "copy", stream[:at])
            tries += 1
            with pytest.raises(VolumeNotFound, match="not received completely"):
                await root_of(other, "copy")
        assert tries == 6
        received = await take(other, "copy", stream)
        assert received.resumed
        assert 0 < received.items < 218
        assert await root_of(other, "copy") == await root_of(world, "photos")
        assert await content(other, "copy") == files
        async with registry(other) as volumes:
            assert (await fsck(volumes.cluster, "copy", all_copies=True)).ok


@pytest.mark.full
async def test_an_interrupted_stream_resumes_at_its_position():
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=60)
        half = Parts()
        half.write = failing_after(half.write, 900_000)
        with pytest.raises(BrokenPipeError):
            await send(world, "photos", half)
        async with registry(other) as volumes:
            assert await token(volumes, "copy") == ""  # so the same command line starts and resumes
        with pytest.raises(Cut):
            await take(other, "copy", half.all())
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fs.mkdir(ROOT_INO, b"later", 0o755)  # is not in what was sent
        async with registry(other) as volumes:
            where = await token(volumes, "copy")
        rest = (await send(world, "photos", resume=where)).all()
        await take(other, "copy", rest)
        async with registry(world) as volumes:
            assert await list_snapshots(volumes, "photos") == []
        async with other.filesystem(other.connect("reader"), "copy") as fs:
            names = [name async for name, _ in list_directory(fs, ROOT_INO)]
        assert len(names) == 120


def failing_after(write, size):
    """A pipe whose reader goes away."""

    async def writing(buffers):
        nonlocal size
        size -= sum(map(len, buffers))
        if size < 0:
            raise BrokenPipeError
        await write(buffers)

    return writing


@pytest.mark.full
@pytest.mark.parametrize("broken", [False, True])
async def test_no_session_reuses_the_inode_numbers_of_received_files(broken, monkeypatch):
    if broken:

        async def is_free(*_):
            return True

        monkeypatch.setattr(UnusedSessionIds, "_is_free", is_free)
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        for number in range(10):  # sessions of many ids
            async with world.filesystem(world.connect("writer"), "photos") as fs:
                await fs.mkdir(ROOT_INO, b"there%d" % number, 0o755)
        stream = (await send(world, "photos")).all()
        for copy in (f"copy{number}" for number in range(100)):
            await take(other, copy, stream)
            if await owner_of(other, copy) == await owner_of(world, "photos"):
                break  # the same node gives out the ids
        else:
            pytest.fail("no copy has the leader of the original")
        for number in range(10):
            for _ in range(number % 2):  # takes an id, too: so all of them have their turn
                await owner_of(other, copy)
            async with other.filesystem(other.connect("writer"), copy) as fs:
                await fs.mkdir(ROOT_INO, b"here%d" % number, 0o755)
        async with registry(other) as volumes:
            assert (await fsck(volumes.cluster, copy)).ok != broken


async def owner_of(world, volume):
    info = await open_volume_by_name(world.connect("asker"), volume)
    return world.map.volume_replicas(info.volume_id)[0]


@pytest.mark.full
async def test_a_newer_stream_reuses_the_data_of_an_interrupted_one():
    async with make_whole_cluster(Random(3)) as world, make_whole_cluster(Random(4)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            files = await fill(fs, files=40)
        stream = (await send(world, "photos")).all()
        with pytest.raises(Cut):
            await take(other, "copy", stream[: len(stream) * 2 // 3])
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            for number in range(0, 40, 3):
                directory = await fs.lookup(ROOT_INO, b"d%d" % number)
                for name in (b"file", b"symlink"):
                    await fs.unlink(directory.ino, name)
                await fs.unlink(ROOT_INO, b"link%d" % number)
                await fs.rmdir(ROOT_INO, b"d%d" % number)
                del files[b"d%d/file" % number]
        newer = (await send(world, "photos")).all()
        for size in (300, len(newer) // 3):  # before and after anything of it has been committed
            with pytest.raises(Cut):
                await take(other, "copy", newer[:size])
            async with registry(other) as volumes:
                assert bool(await token(volumes, "copy")) == (size > 300)
        received = await take(other, "copy", newer)
        assert received.stored < len(newer) * 2 // 3  # the rest was there
        assert await root_of(other, "copy") == await root_of(world, "photos")
        assert await content(other, "copy") == files


@pytest.mark.full
@pytest.mark.parametrize("seed", range(2))
async def test_a_receiver_that_is_killed_at_any_moment_loses_nothing(seed):
    random = Random(seed)
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(seed)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            files = await fill(fs)
        stream = (await send(world, "photos")).all()
        received, limit = None, 0.02
        while received is None:
            with trio.move_on_after(limit * random.random()):
                received = await take(other, "copy", stream)
            if received is None:
                with pytest.raises(VolumeNotFound):
                    await root_of(other, "copy")
                victim = random.choice(other.machines)
                victim.crash()
                await trio.sleep(20)  # the session of the killed receiver has expired
                await victim.start()
            limit *= 1.5
        assert await root_of(other, "copy") == await root_of(world, "photos")
        assert await content(other, "copy") == files


async def test_a_file_that_cannot_be_read_is_named_with_advice():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        cluster = world.connect("writer")
        async with world.filesystem(cluster, "photos") as fs:
            files = await fill(fs, files=8)
            path = next(path for path, data in files.items() if len(data) > 100_000)
            group = items.group((await resolve(fs, path)).ino, items.EXTENT)
            extents = await fs.session.read(lambda txn: txn.scan(group))
        lost = tuple(items.decode_extent(value)[2] for _, value in extents)
        for node in cluster.get_map().nodes:
            await cluster.rpc.call(node.chunk_addr, "chunk.delete", (lost, 0), timeout=10)
        with pytest.raises(NotFound) as refused:
            await send(world, "photos")
        assert f"because /{path.decode()} cannot be read: " in str(refused.value)
        assert "delete the file or restore an older version" in str(refused.value)


@pytest.mark.full
async def test_two_receivers_of_one_volume_do_not_mix():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs)
        stream = (await send(world, "photos")).all()
        outcomes = []

        async def one(name):
            try:
                outcomes.append(await take(world, "copy", stream, by=name, receiver=name))
            except (InUse, AlreadyExists) as e:
                outcomes.append(e)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(one, "first")
            nursery.start_soon(one, "second")
        assert sum(isinstance(outcome, ReceiveResult) for outcome in outcomes) == 1
        assert await root_of(world, "copy") == await root_of(world, "photos")


async def change(world, volume, number):
    """Create, change and delete some files, and return the resulting contents."""
    async with world.filesystem(world.connect("writer"), volume) as fs:
        directory = await fs.lookup(ROOT_INO, b"d%d" % number)
        for name in (b"file", b"symlink"):
            await fs.unlink(directory.ino, name)
        await fs.unlink(ROOT_INO, b"link%d" % number)
        await fs.rmdir(ROOT_INO, b"d%d" % number)
        file = await fs.lookup((await fs.lookup(ROOT_INO, b"d%d" % (number + 1))).ino, b"file")
        handle = await fs.open(file.ino, writable=True)
        await fs.write(handle, 50_000, Random(number).randbytes(200_000))
        await fs.flush(handle)
        await fs.release(handle)
        await fs.mkdir(ROOT_INO, b"new%d" % number, 0o700)


async def roots(world, volume):
    """Snapshots by name."""
    async with registry(world) as volumes:
        return {s.name: s.root for s in await list_snapshots(volumes, volume)}


@pytest.mark.full
async def test_an_increment_has_only_the_changes_and_applies_atomically(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 5)
    async with make_whole_cluster(Random(5)) as world, make_whole_cluster(Random(6)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=30)
        for number, name in enumerate(("monday", "tuesday", "wednesday")):
            async with registry(world) as volumes:
                await create_snapshot(volumes, "photos", name)
            await change(world, "photos", 3 * number)
        monday = (await send(world, "photos", at="snapshot:monday")).all()
        changes = {"at": "snapshot:tuesday", "since": "snapshot:monday"}
        tuesday = (await send(world, "photos", **changes)).all()
        assert len(tuesday) < len(monday) // 3
        with pytest.raises(VolumeNotFound, match="only the changes since snapshot monday"):
            await take(other, "copy", tuesday)
        await take(other, "copy", monday)
        with pytest.raises(Cut):
            await take(other, "copy", tuesday[:-TAIL])
        assert await root_of(other, "copy") == (await roots(world, "photos"))["monday"]
        async with registry(other) as volumes:
            where = await token(volumes, "copy")
            assert where
        rest = (await send(world, "photos", **changes, resume=where)).all()
        assert len(rest) < len(tuesday)
        received = await take(other, "copy", rest)
        assert (received.resumed, received.before) == (True, "")
        there = await roots(world, "photos")
        assert await root_of(other, "copy") == there["tuesday"]
        since = "snapshot:tuesday"
        wednesday = (await send(world, "photos", at="snapshot:wednesday", since=since)).all()
        await take(other, "copy", wednesday)
        assert await roots(other, "copy") == there
        async with registry(other) as volumes:
            assert [v.name for v in await volumes.list()] == ["copy"]
            assert (await fsck(volumes.cluster, "copy")).ok


@pytest.mark.full
async def test_a_user_volume_with_the_staging_name_is_not_overwritten():
    async with make_whole_cluster(Random(5)) as world:
        await world.create_volume("photos")
        async with registry(world) as volumes:
            await create_snapshot(volumes, "photos", "monday")
        await take(world, "copy", (await send(world, "photos", at="snapshot:monday")).all())
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fs.mkdir(ROOT_INO, b"new", 0o755)
        await world.create_volume("copy.receiving")
        mine = await root_of(world, "copy.receiving")
        changes = (await send(world, "photos", since="snapshot:monday")).all()
        with pytest.raises(AlreadyExists, match=r"copy\.receiving' exists"):
            await take(world, "copy", changes)
        assert await root_of(world, "copy.receiving") == mine


@pytest.mark.full
async def test_local_changes_of_a_copy_are_kept_when_an_increment_arrives():
    async with make_whole_cluster(Random(5)) as world, make_whole_cluster(Random(6)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=9)
        for name in ("monday", "tuesday"):
            async with registry(world) as volumes:
                await create_snapshot(volumes, "photos", name)
            await change(world, "photos", 3 if name == "monday" else 6)
        await take(other, "copy", (await send(world, "photos", at="snapshot:monday")).all())
        changes = {"at": "snapshot:tuesday", "since": "snapshot:monday"}
        tuesday = (await send(world, "photos", **changes)).all()
        async with other.filesystem(other.connect("writer"), "copy") as fs:
            await fs.mkdir(ROOT_INO, b"mine", 0o755)
            with pytest.raises(InUse, match="dfs snapshot rollback copy tuesday"):
                await take(other, "copy", tuesday)
        mine = await root_of(other, "copy")
        received = await take(other, "copy", tuesday)
        assert (await roots(other, "copy"))[received.before] == mine
        async with registry(other) as volumes:  # it goes on with this cluster's numbers, see below
            assert (await volumes.find("copy")).params[FOREIGN]
        assert await root_of(other, "copy") == (await roots(world, "photos"))["tuesday"]


@pytest.mark.full
async def test_reading_a_copy_is_no_local_change():
    async with make_whole_cluster(Random(5)) as world:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=9)
        for name in ("monday", "tuesday"):
            async with registry(world) as volumes:
                await create_snapshot(volumes, "photos", name)
            await change(world, "photos", 3 if name == "monday" else 6)
        await take(world, "copy", (await send(world, "photos", at="snapshot:monday")).all())
        as_received = await root_of(world, "copy")
        async with world.filesystem(world.connect("reader"), "copy") as fs:
            assert fs.atimes.record_access(await fs.getattr(ROOT_INO))
            await fs.atimes.commit()
        assert await root_of(world, "copy") != as_received
        tuesday = await send(world, "photos", at="snapshot:tuesday", since="snapshot:monday")
        assert (await take(world, "copy", tuesday.all())).before == ""


@pytest.mark.full
async def test_a_volume_received_back_from_another_cluster_is_marked_as_having_foreign_numbers():
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=3)
        async with registry(world) as volumes:
            await create_snapshot(volumes, "photos", "before")
        await take(other, "photos", (await send(world, "photos", at="snapshot:before")).all())
        async with other.filesystem(other.connect("writer"), "photos") as fs:
            await fs.mkdir(ROOT_INO, b"made there", 0o755)
        async with registry(other) as volumes:
            await create_snapshot(volumes, "photos", "after")
        back = (await send(other, "photos", at="snapshot:after", since="snapshot:before")).all()
        await take(world, "photos", back)
        async with registry(world) as volumes:
            assert (await volumes.find("photos")).params[FOREIGN]  # clones have them, too
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            assert fs.session.params[TIMELINE]  # this is how its replicas know


async def test_a_repeated_full_stream_is_refused_with_advice():
    async with make_whole_cluster(Random(1)) as world:
        for name in ("photos", "other"):
            await world.create_volume(name)
        async with registry(world) as volumes:
            await create_snapshot(volumes, "photos", "monday")
        stream = (await send(world, "photos", at="snapshot:monday")).all()
        await take(world, "copy", stream)
        with pytest.raises(AlreadyExists, match=r"--from SNAPSHOT.* \(it has monday\),"):
            await take(world, "copy", stream)
        with pytest.raises(AlreadyExists, match="under another name"):
            await take(world, "other", stream)


@pytest.mark.full
async def test_a_killed_receiver_leaves_the_old_or_the_new_state(monkeypatch):
    monkeypatch.setattr(sending, "ITEMS", 5)
    seed = 112  # kills it before and after the volume has moved
    random = Random(seed)
    async with make_whole_cluster(Random(5)) as world, make_whole_cluster(Random(seed)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=9)
        for number, name in ((3, "monday"), (6, "tuesday")):
            async with registry(world) as volumes:
                await create_snapshot(volumes, "photos", name)
            await change(world, "photos", number)
        there = await roots(world, "photos")
        await take(other, "copy", (await send(world, "photos", at="snapshot:monday")).all())
        changes = {"at": "snapshot:tuesday", "since": "snapshot:monday"}
        tuesday = (await send(world, "photos", **changes)).all()
        received, limit = None, 0.02
        while received is None:
            with trio.move_on_after(limit * random.random()):
                received = await take(other, "copy", tuesday)
            if received is None:
                assert await root_of(other, "copy") in there.values()
                victim = random.choice(other.machines)
                victim.crash()
                await trio.sleep(20)
                await victim.start()
            limit *= 1.3
        assert await root_of(other, "copy") == there["tuesday"]
        async with registry(other) as volumes:
            assert [v.name for v in await volumes.list()] == ["copy"]


async def test_valid_volume_settings_are_transferred_and_invalid_ones_refused():
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        chosen = {"compress": False, "quota_bytes": 1 << 30, "history": "1h:1d"}
        async with registry(world) as volumes:
            await volumes.create("photos", chosen)
        stream = (await send(world, "photos")).all()
        await take(other, "copy", stream)
        async with registry(other) as volumes:
            params = (await volumes.find("copy")).params
            assert {key: params[key] for key in chosen} == chosen
            head = await reading(stream).head()
            for wrong in ({"history": "always"}, {"quota_bytes": -1}, {"compress": 1}):
                bad = b"".join(StreamWriter().head(replace(head, params={**head.params, **wrong})))
                with pytest.raises(InvalidArgument):
                    await take(other, "bad", bad)
            assert [v.name for v in await volumes.list()] == ["copy"]


@pytest.mark.full
async def test_a_receiver_resumes_once_disks_have_free_space():
    async with make_whole_cluster(Random(1)) as world, make_whole_cluster(Random(2)) as other:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            files = await fill(fs)
        stream = (await send(world, "photos")).all()
        disks = [machine.disks[CHUNK] for machine in other.machines]
        for disk in disks:
            disk.capacity = 1 << 20
        with pytest.raises(DiskFull):
            await take(other, "copy", stream)
        for disk in disks:
            disk.capacity = 1 << 30
        await trio.sleep(30)
        await take(other, "copy", stream)
        assert await content(other, "copy") == files


@pytest.mark.full
async def test_an_incompletely_received_volume_cannot_be_finished():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        async with world.filesystem(world.connect("writer"), "photos") as fs:
            await fill(fs, files=6)
        with pytest.raises(Cut):
            await take(world, "copy", (await send(world, "photos")).all()[:-TAIL])
        async with registry(world) as volumes:
            with pytest.raises(AlreadyExists, match="with other options"):
                await volumes.create("copy")
            info = next(v for v in await volumes.list() if v.name == "copy")
            # as the released version asks for it
            replicas = tuple(world.map.volume_replicas(info.volume_id))
            entry = entries.encode(
                entries.GENESIS, info.params["created"], info.params, 1, replicas
            )
            for replica in replicas:
                address = world.map.address(METADATA, replica)
                with pytest.raises(DfsError, match="another genesis"):
                    await volumes.cluster.rpc.call(
                        address, "jrnl.genesis", (info.volume_id, entry), timeout=5
                    )


async def test_resuming_from_an_expired_state_fails_with_advice():
    async with make_whole_cluster(Random(1)) as world:
        await world.create_volume("photos")
        where = str(ResumeToken(b"r" * 32, b"key"))
        with pytest.raises(NotFound, match=r"omit --resume, or use a new directory"):
            await send(world, "photos", resume=where)
