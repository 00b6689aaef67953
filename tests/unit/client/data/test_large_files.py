"""No step of an operation on a large file reads more than a few of its extents."""

import contextlib
import errno
from collections import namedtuple
from functools import cache
from random import Random

import pytest
import trio

from dfs.client.data import contents
from dfs.client.locations import first_chunks
from dfs.client.transfer.remote import VolumeContent
from dfs.errors import FsError
from dfs.metadata.leader.checkpoints.checkpoint import build_tree
from dfs.volume import entries, extents, holes, items
from dfs.volume.items import MAX_EXTENT
from dfs.volume.trees import tree
from dfs.volume.view import NodeCache, View
from tests.unit.client.support import PARAMS, VOLUME, filesystem, new_leader

INO = 77
COUNT = 20_000  # extents
SALT = PARAMS["salt"]
SIZE = COUNT * MAX_EXTENT
CACHE = 1 << 20  # bytes; a third of the file's tree nodes

Tree = namedtuple("Tree", "root nodes")


@pytest.fixture(autouse=True)
def read_ahead_that_suits_the_cache(monkeypatch):
    monkeypatch.setattr(tree, "FURTHEST", 8)


@cache
def dense_tree():
    """The tree of a dense file of 78 GiB, whose chunks do not exist."""
    extent = items.encode_chunk(MAX_EXTENT, b"c" * 32, chunk_offset=0, chunk_length=MAX_EXTENT)
    inode = items.Inode(items.REG, 0o644, size=SIZE, parent=1, dataver=1)
    data = [(items.extent_key(INO, at), extent) for at in range(0, SIZE, MAX_EXTENT)]
    root, nodes = tree.build([(items.inode_key(INO), inode.encode()), *data], SALT)
    return Tree(root, nodes)


class CountedNodes(dict):
    """Stored tree nodes, of which only `fetches_left` more may be fetched."""

    fetches_left = 1000

    def __getitem__(self, name):
        self.fetches_left -= 1
        assert self.fetches_left >= 0, "too many tree nodes were fetched"
        return super().__getitem__(name)


@contextlib.asynccontextmanager
async def large_file(*, leased=False):
    leader = new_leader()
    leader.delegates = leased
    leader.volumes[VOLUME].root = dense_tree().root
    leader.blobs.stored = CountedNodes(dense_tree().nodes)
    async with filesystem(leader, delegate=leased) as fs:
        handle = await fs.open(INO, writable=True)
        for _ in range(10):  # A client that keeps writing asks for the lease.
            await fs.setattr(INO, mode=0o644)
            await trio.sleep(0.05)
        assert fs.session.rights(INO).writable == leased
        fs.session.nodes.clear()
        fs.session.nodes.budget = CACHE
        fs.session.nodes._compress = None
        yield leader, fs, handle


async def test_seeking_a_hole_needs_no_room_for_the_whole_file():
    async with large_file() as (leader, fs, handle):
        leader.blobs.stored.fetches_left = 2 * len(dense_tree().nodes)
        assert await fs.find_hole(handle, 5) == SIZE
        await fs.clear(handle, 600 * MAX_EXTENT + 1, 600 * MAX_EXTENT + 2)
        assert await fs.find_hole(handle, 5) == 600 * MAX_EXTENT + 1


async def test_a_comparison_with_a_sparse_file_seeks_through_a_dense_one_once():
    async with large_file() as (leader, fs, handle):
        leader.blobs.stored.fetches_left = 2 * len(dense_tree().nodes)
        content = VolumeContent(fs, await fs.getattr(INO), handle)
        for at in range(5):
            assert await content.next_data(at) == (at, SIZE)


async def test_counting_the_chunks_needs_no_room_for_the_whole_file():
    others = [
        extents.in_chunk(
            n * MAX_EXTENT, length=1, chunk_id=b"%32d" % n, chunk_offset=0, chunk_length=1
        )
        for n in (5, 9000, 19_000)
    ]
    async with large_file() as (_, fs, _):
        await fs.session.transact(lambda txn: txn.extend([e.put(INO) for e in others]))
        first_ids, total = await first_chunks(fs.session, INO, count=2)
        assert first_ids == [b"c" * 32, others[0].chunk_id]
        assert total == 4


@pytest.mark.parametrize("size", [3, 9, SIZE // 20 + 1])
async def test_a_truncation_during_a_seek_ends_it(size, monkeypatch):
    async with large_file() as (_, fs, handle):
        find = type(fs.ranges).find

        async def overtaken(*args):
            first_page = await find(*args)
            await fs.setattr(INO, size=size)
            return first_page

        monkeypatch.setattr(type(fs.ranges), "find", overtaken)
        if size > 5:
            assert await fs.find_hole(handle, 5) == size
        else:
            with pytest.raises(FsError) as caught:
                await fs.find_hole(handle, 5)
            assert caught.value.errno == errno.ENXIO


@pytest.mark.parametrize("leased", [False, True])
@pytest.mark.parametrize("how", ["truncate", "punch"])
async def test_neither_a_seek_nor_a_checkpoint_reads_removed_extents(how, leased):
    async with large_file(leased=leased) as (leader, fs, handle):
        if how == "truncate":
            await fs.setattr(INO, size=9)
        else:
            await fs.clear(handle, 9, SIZE)
        await fs.write(handle, SIZE, b"x")
        await fs.fsync(handle)
        leader.blobs.stored.fetches_left = 40
        assert await fs.find_hole(handle, 0) == 9
        assert await fs.find_data(handle, 9) == SIZE
        log = [e for e in leader.volumes[VOLUME].log if entries.decode(e).kind == entries.DATA]
        leader.blobs.stored.fetches_left = 15
        root, _ = await build_tree(leader.blobs, dense_tree().root, SALT, log)
        assert leader.blobs.stored.keys() - dense_tree().nodes.keys() == {root}
        leader.blobs.stored.fetches_left = 1000
        fs.session.nodes.budget = 64 << 20
        content = await fs.session.read(lambda txn: list(txn.view.scan()))
        rebuilt_root, _ = tree.build(content, SALT)
        assert root == rebuilt_root


@pytest.mark.parametrize("leased", [False, True])
async def test_scattered_writes_are_one_transaction_however_small_the_cache(leased, monkeypatch):
    monkeypatch.setattr(contents, "REACH", 16 * MAX_EXTENT)
    places = [n * MAX_EXTENT + 5 for n in sorted(Random(1).sample(range(COUNT), 200))]
    async with large_file(leased=leased) as (leader, fs, handle):
        for at in places:
            await fs.write(handle, at, b"%20d" % at)
        leader.blobs.gets = 0
        await fs.fsync(handle)
        assert leader.blobs.gets < 30
        assert (await fs.getattr(INO)).dataver == 2
        for at in places:
            found = await fs.session.read(
                lambda t, at=at: contents.find_extents(t, INO, at, at + 1)
            )
            assert found[0].end == at
            assert found[-1] == extents.inline(at, b"%20d" % at)


async def test_a_sync_of_two_pages_skips_the_extents_between_them(monkeypatch):
    page = 4096
    between = [extents.inline(n * page, b"x").put(INO) for n in range(1, 500)]
    decode = extents.decode
    decoded = []

    def counted(found):
        result = decode(found)
        decoded.extend(result)
        return result

    async with large_file(leased=True) as (_, fs, handle):
        await fs.clear(handle, 0, MAX_EXTENT)
        await fs.session.transact(lambda txn: txn.extend(between))
        await fs.write(handle, 0, bytes(page))
        await fs.write(handle, 500 * page, bytes(page))
        monkeypatch.setattr(extents, "decode", counted)
        await fs.fsync(handle)
        assert 0 < len(decoded) < 10


@pytest.mark.parametrize("seed", range(3))
async def test_synced_groups_of_writes_cut_shared_extents_and_count_holes(seed):
    random = Random(seed)
    model = bytearray(100_000)
    async with large_file(leased=True) as (_, fs, handle):
        await fs.clear(handle, 0, len(model))
        for number in range(1, 40):
            for _ in range(random.randint(1, 4)):
                data = bytes([number]) * random.choice((1, 512, 512, 4096, 14_000))
                at = random.randrange(len(model) - len(data))
                model[at : at + len(data)] = data
                await fs.write(handle, at, data)
            await fs.fsync(handle)
            assert await fs.read(handle, 0, len(model)) == model
        inode = await fs.session.read(lambda txn: contents.get_inode(txn, INO))
        assert holes.known(inode.flags, inode.dataver) == model.count(0)


@pytest.mark.parametrize("seed", range(10))
def test_a_lookup_that_is_repeated_sees_later_changes_and_trees(seed, monkeypatch):
    monkeypatch.setattr(contents, "REACH", 100)
    random = Random(seed)
    view = View(NodeCache(), b"", 0, SALT)

    def writes():
        """Random extents that do not overlap: each takes two neighbours of the sorted offsets."""
        ends = iter(sorted(random.sample(range(1000), 2 * random.randrange(2, 30))))
        return [extents.inline(at, random.randbytes(next(ends) - at)) for at in ends]

    lookup = contents.ScatteredLookup(INO)
    new = writes()
    for seq in range(1, 20):
        old = extents.decode(view.scan())
        txn = view.begin()
        found, _ = lookup.find(txn, new)
        assert extents.plan_write(INO, found, new) == extents.plan_write(INO, old, new)
        assert items.group(INO, items.EXTENT) in txn.groups
        cut = extents.plan_truncate(INO, old, random.randrange(1000))
        view.apply_effects(seq, extents.plan_write(INO, old, writes()) if seq % 3 else cut)
        if seq % 4 == 0:  # a checkpoint
            root, nodes = tree.build(view.scan(), SALT, 256)
            view.nodes.add(nodes)
            view.rebase(root, seq)


@pytest.mark.parametrize("how", ["seek", "punch"])
async def test_many_separate_holes_need_no_room_for_their_old_extents(how):
    def punch_separately(txn):
        for at in range(0, SIZE - 20 * MAX_EXTENT, 20 * MAX_EXTENT):
            txn.delete_range(items.extent_key(INO, at), items.extent_key(INO, at + 19 * MAX_EXTENT))
            txn.delete(items.extent_key(INO, at + 19 * MAX_EXTENT))

    async with large_file() as (leader, fs, handle):
        await fs.session.transact(punch_separately)
        leader.blobs.stored.fetches_left = 2 * len(dense_tree().nodes)
        if how == "punch":
            await fs.clear(handle, 0, SIZE - 20 * MAX_EXTENT)
        assert await fs.find_data(handle, 0) == SIZE - 20 * MAX_EXTENT


@pytest.mark.parametrize("seed", range(5))
def test_scans_that_skip_replaced_leaves_miss_no_item(seed):
    random = Random(seed)
    view = View(NodeCache(), b"", 0, SALT)
    keys = [items.extent_key(INO, at) for at in range(100)]
    model = {}  # A deleted key has the value None.
    for seq in range(1, 100):
        txn = view.begin()
        low, high = sorted(random.sample(range(100), 2))
        how = random.choice(("delete range", "put", "delete"))
        if how == "put":
            for key in keys[low:high]:
                txn.put(key, b"%d" % seq)
        elif how == "delete":
            for key in keys[low:high]:
                txn.delete(key)
        else:
            txn.delete_range(keys[low], keys[high])
        model |= dict.fromkeys(keys[low:high], b"%d" % seq if how == "put" else None)
        view.apply_effects(seq, txn.effects)
        content = sorted((key, value) for key, value in model.items() if value)
        if seq % 5 == 0:  # a checkpoint
            root, nodes = tree.build(content, SALT, 100)
            view.nodes.add(nodes)
            view.rebase(root, seq)
        for _ in range(5):
            start, end = sorted(random.sample(keys, 2))
            expected = [(key, value) for key, value in content if start <= key < end]
            assert [*view.scan(start, end)] == expected
