"""Background rewriting together with lost leases, copies, full disks and received volumes."""

from random import Random

import pytest
import trio

from dfs.client import locations
from dfs.client.data.rewriting import cleaning
from dfs.client.fsck import fsck
from dfs.client.history import restore
from dfs.client.posix.object_marks import CONTENT_XATTR, content_mark, is_marked
from dfs.client.reintegration import replay
from dfs.client.snapshots import create_snapshot
from dfs.client.volumes.usage import change_limits
from dfs.errors import DiskFull, NotFound
from dfs.metadata.cleaning_job import clean_volume
from tests.sim.aged_tables import PAGE, leave_stray_bytes, patched_table, rewrite
from tests.sim.linked_sites import linked, sent
from tests.sim.quota_cluster import quota_cluster
from tests.sim.space_support import ALLOWANCE, leave_dead_pages, shrink_allowance, sums
from tests.unit.client.backup.streams import registry, send, take

pytestmark = pytest.mark.full


@pytest.mark.parametrize("is_removed", [False, True])
async def test_a_stranded_rewrite_of_an_object_never_undoes_a_later_change(monkeypatch, is_removed):
    shrink_allowance(monkeypatch)
    monkeypatch.setattr(cleaning, "FIRST_MARGIN", 1 << 40)
    async with quota_cluster() as cluster, cluster.client("holder", deadline=300) as holder:
        fs, network = holder.fs, cluster.world.network
        await holder.write_bytes("clip", Random(1).randbytes(8 * ALLOWANCE))
        ino = (await holder.stat("clip")).ino
        await fs.setattr(ino, size=5 * PAGE)
        await fs.setxattr(ino, CONTENT_XATTR, await fs.session.read(lambda t: content_mark(t, ino)))
        while not fs.session.rights(ino).writable:
            await fs.setattr(ino, mode=0o644)
        transact = fs.session.transact

        async def transact_in_partition(op, **options):
            network.isolate("holder")
            await transact(op, **options)
            scope.cancel()
            await trio.lowlevel.checkpoint()

        with monkeypatch.context() as patch, trio.CancelScope() as scope:
            patch.setattr(fs.session, "transact", transact_in_partition)
            await fs.files.cleaner.clean()
        assert scope.cancelled_caught
        async with cluster.client("other") as other:
            if is_removed:
                await other.remove("clip")
            else:
                async with other.open("clip", "r+b") as file:
                    await file.write(b"theirs")
        network.heal()
        await trio.sleep(60)
        assert is_removed or (await holder.read_bytes("clip"))[:6] == b"theirs"
        assert not (await fsck(cluster.operator, "v")).problems


async def test_a_copy_is_complete_although_its_source_is_rewritten(monkeypatch):
    monkeypatch.setattr(restore, "PAGE", 4)
    monkeypatch.setattr(restore, "BATCH_BYTES", PAGE)
    async with quota_cluster() as cluster:
        (content,) = (await leave_stray_bytes(monkeypatch, cluster)).contents.values()
        async with cluster.client() as client:
            renew = restore.renew_chunks

            async def clean_and_renew(*args, **options):
                await client.fs.files.cleaner.clean()
                return await renew(*args, **options)

            monkeypatch.setattr(restore, "renew_chunks", clean_and_renew)
            await client.copy("table0", "copy")
            assert client.fs.files.cleaner.bytes_copied
            is_intact = await client.read_bytes("copy") == content
            assert is_intact
        assert not (await fsck(cluster.operator, "v")).problems


async def receive_copy(cluster):
    async with registry(cluster.world) as volumes:
        await create_snapshot(volumes, "v", "old")
        await take(cluster.world, "copy", (await send(cluster.world, "v", at="snapshot:old")).all())
        await volumes.session.refresh()
        return (await volumes.find("copy")).volume_id


async def test_a_received_volume_is_cleaned_after_a_change_of_files_but_not_of_quotas(monkeypatch):
    async with quota_cluster() as cluster, registry(cluster.world, "operator") as volumes:
        await leave_stray_bytes(monkeypatch, cluster)
        copy = await receive_copy(cluster)
        await change_limits(volumes, "copy", 1 << 30)
        await create_snapshot(volumes, "copy", "limited")  # a checkpoint, as in a GC cycle
        await clean_volume(cluster.world.connect("cleaner"), copy)
        assert (await sums(cluster, copy)).space.inline
        async with cluster.client(volume="copy") as client:
            await client.mkdir("new")
        await create_snapshot(volumes, "copy", "changed")
        await clean_volume(cluster.world.connect("cleaner"), copy)
        assert not (await sums(cluster, copy)).space.inline


async def test_an_idle_exclusive_mount_cleans_unless_its_volume_was_received(monkeypatch):
    monkeypatch.setattr(cleaning, "FIRST_LOOK", 1.0)
    async with quota_cluster() as cluster:
        tables = await leave_stray_bytes(monkeypatch, cluster)
        await receive_copy(cluster)
        for volume, left in (("v", 0), ("copy", 12 * PAGE)):
            async with cluster.client(volume=volume, mode="rwx") as client:
                await client.fs.files.cleaner.look_later()
                await trio.sleep(10)
                assert await tables.inline(client.fs) == left


async def test_stray_bytes_that_find_no_room_do_not_delay_the_freeing_of_space(monkeypatch):
    shrink_allowance(monkeypatch)
    async with quota_cluster() as cluster:
        await leave_stray_bytes(monkeypatch, cluster)
        async with cluster.client() as client:
            move = cleaning.ExtentMover.move

            async def move_within_reserve(self, ranges, is_wanted, **options):
                if not options.get("frees_chunks"):
                    raise DiskFull("only the reserve is left")
                return await move(self, ranges, is_wanted, **options)

            monkeypatch.setattr(cleaning.ExtentMover, "move", move_within_reserve)
            client.fs.files.cleaner.note_discarded(ALLOWANCE)
            await trio.sleep(cleaning.FAILURE_REST + 5)
            await leave_dead_pages(client.fs)
            await trio.sleep(20)
            assert not (await sums(cluster)).space.excess


async def test_a_file_has_no_false_holes_if_it_is_rewritten_while_it_is_located(monkeypatch):
    monkeypatch.setattr(locations, "PAGE", 4)
    async with quota_cluster() as cluster, cluster.client() as client:
        _, ino = await patched_table(client)
        held_by = locations.held_by

        async def rewrite_and_ask(*args, **options):
            await rewrite(client.fs, ino)
            return await held_by(*args, **options)

        monkeypatch.setattr(locations, "held_by", rewrite_and_ask)
        found = await locations.locate_file(client.fs.session, ino)
        assert {part.kind for part in found.ranges}.isdisjoint({"hole"})


async def test_a_read_follows_data_whose_chunk_is_replaced_and_collected(monkeypatch):
    async with quota_cluster() as cluster, cluster.client() as client:
        tables, ino = await patched_table(client)

        async def collected(*_):
            monkeypatch.undo()
            await rewrite(client.fs, ino)
            raise NotFound("no server has the chunk")

        async with cluster.client("reader", mode="ro") as reader:
            monkeypatch.setattr(type(reader.fs.files.cache), "collect", collected)
            is_intact = await reader.read_bytes("table0") == tables.contents[ino]
            assert is_intact


async def test_stranded_changes_do_not_need_the_chunks_that_a_rewrite_has_replaced(monkeypatch):
    async def find_all_collected(_session, _chunks, wanted, _retained=None):
        return 0, {extent.chunk_id for extent in wanted if extent.chunk_id}

    monkeypatch.setattr(replay, "renew_extents", find_all_collected)
    async with quota_cluster() as cluster, cluster.client("holder", deadline=300) as holder:
        fs, network = holder.fs, cluster.world.network
        tables, ino = await patched_table(holder)
        handle = await fs.open(ino, writable=True)
        while not fs.session.rights(ino).writable:
            await fs.setattr(ino, mode=0o644)
        network.isolate("holder")
        await fs.write(handle, 10 * PAGE, b"mine")
        await fs.clear(handle, 20 * PAGE, 21 * PAGE)
        await fs.setattr(ino, size=30 * PAGE)
        content = tables.contents[ino]
        content[10 * PAGE : 10 * PAGE + 4] = b"mine"
        content[20 * PAGE : 21 * PAGE] = bytes(PAGE)
        del content[30 * PAGE :]
        async with cluster.client("cleaner") as cleaner:
            await rewrite(cleaner.fs, ino)
        network.heal()
        await trio.sleep(60)
        await tables.check(cluster)
        await fs.release(handle)


async def test_a_rewrite_replaces_the_mark_of_an_object_only_at_its_own_site():

    async def marks(site):
        async with site.mount() as volume:
            own = (await volume.stat("table0")).ino
            assert await volume.fs.session.read(lambda txn: is_marked(txn, own))
            return len(await volume.fs.listxattr(own))

    async with linked() as (a, b):
        async with a.mount() as volume:
            _, ino = await patched_table(volume)
            mark = await volume.fs.session.read(lambda txn: content_mark(txn, ino))
            await volume.fs.setxattr(ino, CONTENT_XATTR, mark)
        for site, ends in ((a, [2]), (b, [2]), (a, [3, 4, 5])):
            await sent(a)
            await trio.sleep(8)
            async with site.mount() as volume:
                for end in ends:
                    await rewrite(volume.fs, (await volume.stat("table0")).ino, end * PAGE)
        await sent(a)
        await trio.sleep(8)
        assert await marks(a) == 2
        assert await marks(b) > 2
