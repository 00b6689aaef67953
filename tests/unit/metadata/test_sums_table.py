"""The table of sums follows any sequence of trees, and reads only what has changed.

The *sums* of a directory are the (file sizes, files, directories, held bytes) below it. Held bytes
are what quotas count, and include large extended attributes. `table.read(inos)` returns the summed
tree, or None before the first one, and the sums of these directories. `advance` returns whether the
table has reached the new tree; without `patient`, it stops early.
"""

from contextlib import closing
from random import Random

import pytest

from dfs.base.ids import ROOT_INO
from dfs.errors import Corrupt, StoreFailed
from dfs.metadata.sums import window_use
from dfs.metadata.sums.table import SummedTree, SumsTable, opened_table
from dfs.volume import ageing, extents, held, items
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.trees import tree
from dfs.volume.trees.node import decode


class Trees:
    """Inodes and all trees that they have formed."""

    def __init__(self):
        self.inodes, self.blobs, self.root, self.fetched = {}, {}, b"", 0
        self.change({ROOT_INO: Inode(DIR, 0o755, parent=ROOT_INO)})

    def change(self, inodes):
        edits = [(items.inode_key(n), inodes[n] and inodes[n].encode()) for n in sorted(inodes)]
        self.edit(edits)
        self.inodes = {n: inode for n, inode in (self.inodes | inodes).items() if inode}

    def edit(self, edits):
        self.root, new = tree.apply(self._node, self.root, sorted(edits), b"salt")
        self.blobs |= new

    def _node(self, name):
        return decode(self.blobs[name])

    async def fetch(self, names):
        self.fetched += len(names)
        return {name: self.blobs[name] for name in names}

    async def advance(self, table, *, patient=True, seconds=0):
        to = SummedTree(self.root, 1, seconds * 10**9)
        return await table.advance(to, self.fetch, lambda: patient)

    def above(self, ino):
        while ino != ROOT_INO:
            yield (ino := self.inodes[ino].parent)

    def expected(self):
        sums = {n: [0, 0, 0] for n, inode in self.inodes.items() if inode.kind == DIR}
        for n, inode in self.inodes.items():
            for above in self.above(n) if inode.nlink else ():
                sums[above][0] += inode.size if inode.kind == REG else 0
                sums[above][1 if inode.kind == REG else 2] += 1
        return {n: (*row, row[0]) for n, row in sums.items()}

    def check(self, table):
        expected = self.expected()
        assert dict(zip(expected, table.read(expected)[1], strict=True)) == expected


@pytest.fixture
def table():
    with closing(SumsTable(":memory:")) as opened:
        yield opened


def filled(random, count):
    trees, directories, inodes = Trees(), [ROOT_INO], {}
    for ino in range(10, 10 + count):
        kind = DIR if random.random() < 0.05 else REG
        inodes[ino] = Inode(kind, 0, size=random.randrange(999), parent=random.choice(directories))
        directories += [ino] * (kind == DIR)
    trees.change(inodes)
    return trees


@pytest.mark.parametrize("seed", range(3))
async def test_sums_equal_a_recount_after_moves_removals_and_returns_to_older_trees(table, seed):
    random = Random(seed)
    trees, past = filled(random, 1500), []
    for _ in range(12):
        for _ in range(random.randrange(8)):
            directories = [n for n, inode in trees.inodes.items() if inode.kind == DIR]
            ino = random.choice(random.choice([directories, [*trees.inodes]])[1:])
            kind, to = trees.inodes[ino].kind, random.choice(directories)
            if random.random() < 0.2:
                trees.change({n: None for n in trees.inodes if n == ino or ino in trees.above(n)})
            elif ino != to and ino not in trees.above(to):
                links = int(kind == DIR or random.random() < 0.8)
                trees.change({ino: Inode(kind, 0, size=ino, nlink=links, parent=to)})
        past.append((trees.root, trees.inodes))
        if random.random() < 0.3:
            trees.root, trees.inodes = random.choice(past)
        assert await trees.advance(table)
        trees.check(table)


async def test_a_move_fetches_one_path_and_an_interrupted_count_continues(table, monkeypatch):
    monkeypatch.setattr("dfs.metadata.sums.table.BATCH_NODES", 4)
    trees = filled(Random(1), 6000)
    assert not await trees.advance(table, patient=False)
    assert table.read([ROOT_INO])[0] is None
    trees.change({10: Inode(trees.inodes[10].kind, 1, parent=ROOT_INO)})
    while not await trees.advance(table, patient=False):
        pass
    trees.check(table)
    assert 15 < trees.fetched < 1.5 * len(trees.blobs)  # Each turn fetches the root again.
    sums = trees.expected()
    large = max((n for n in sums if trees.inodes[n].parent != ROOT_INO), key=sums.get)
    trees.change({large: Inode(DIR, 0, parent=ROOT_INO)})
    trees.fetched = 0
    assert await trees.advance(table)
    trees.check(table)
    assert trees.fetched <= 3


async def test_huge_files_saturate_and_a_loop_keeps_the_old_sums(table):
    trees, huge = Trees(), Inode(REG, 0, size=items.MAX_OFFSET, parent=6)
    directories = {5: Inode(DIR, 0, parent=ROOT_INO), 6: Inode(DIR, 0, parent=5)}
    trees.change(directories | {7: huge, 8: huge, 9: Inode(REG, 0, size=9, parent=5)})
    await trees.advance(table)
    before = table.read([ROOT_INO, 1 << 63])
    assert before[1] == ((items.MAX_OFFSET, 3, 2, items.MAX_OFFSET), (0, 0, 0, 0))
    trees.change({5: Inode(DIR, 0, parent=6)})
    with pytest.raises(Corrupt, match="dfs fsck"):
        await trees.advance(table)
    assert table.read([ROOT_INO, 1 << 63]) == before
    trees.change(directories | {7: None, 8: None})
    await trees.advance(table)
    trees.check(table)


@pytest.mark.parametrize("seed", range(3))
async def test_attributes_count_with_their_inode_wherever_the_leaves_end(table, seed):
    random, trees, attributes = Random(seed), Trees(), {}
    trees.change({ino: Inode(DIR, 0, parent=ROOT_INO) for ino in (5, 6)})
    for _ in range(15):
        for ino in random.sample(range(10, 60), 12):
            place = {"parent": random.choice([5, 6]), "nlink": int(random.random() < 0.9)}
            trees.change({ino: Inode(REG, 0, **place)})
            new = {
                b"user.%d" % n: bytes(random.choice([9, 5000]))
                for n in range(random.choice([0, 2, 90]))
            }
            edits = dict.fromkeys(attributes.get(ino, ())) | {
                k: items.encode_xattr(v) for k, v in new.items()
            }
            trees.edit([(items.xattr_key(ino, name), value) for name, value in edits.items()])
            attributes[ino] = new
        await trees.advance(table)
        expected = dict.fromkeys((5, 6, held.WHOLE_VOLUME), 0)
        for ino, own in attributes.items():
            size = sum(len(name) + len(value) for name, value in own.items())
            # `WHOLE_VOLUME` is 0, so a file without links counts only there.
            for above in {held.WHOLE_VOLUME, trees.inodes[ino].parent * trees.inodes[ino].nlink}:
                expected[above] += size if size > held.FREE_ATTRIBUTES else 0
        assert [sums[3] for sums in table.read(expected)[1]] == [*expected.values()]


async def test_the_emptiest_chunks_are_named_until_enough_dead_space_is_gone(table):
    size, trees = items.MAX_EXTENT, Trees()

    def extent(n, used):
        return extents.in_chunk(n * size, used, bytes([n]) * 32, 0, size).put(9)[1:]

    trees.edit([extent(n, size if n < 10 else 100 + n) for n in range(30)])
    await trees.advance(table)
    assert table.space().dead == 20 * size - sum(range(110, 130))
    assert table.wasteful() == [bytes([n]) * 16 for n in range(10, 25)]
    assert table.cleaning_plan().places == ((9, 10, 24),)
    trees.edit([(extent(n, 1)[0], None) for n in range(10, 25)])
    await trees.advance(table)
    assert (table.space().in_chunks, table.wasteful()) == (15 * size, [])


@pytest.mark.parametrize("seed", range(2))
async def test_stray_bytes_are_exact_wherever_the_leaves_end(table, monkeypatch, seed):
    monkeypatch.setattr(ageing, "MAX_STRAY", 0)
    monkeypatch.setattr(window_use, "BATCH", 5)
    random, trees, stray = Random(seed), Trees(), {}
    offsets = 0, 4096, 8192, 12288, 16384, 5 * items.MAX_EXTENT
    for _ in range(8):
        for ino in random.sample(range(10, 30), 6):
            size = random.choice([ageing.SMALL_FILE, 1 << 30])
            used = [at for at in offsets if at < size and random.random() < 0.6]
            page = items.encode_inline(bytes(4096))
            trees.change({ino: Inode(REG, 0, size=size, parent=ROOT_INO)})
            trees.edit(
                [(items.extent_key(ino, at), page if at in used else None) for at in offsets]
            )
            stray[ino] = used if size > ageing.SMALL_FILE else []
        await trees.advance(table)
        windows = [(ino, at // items.MAX_EXTENT) for ino, used in stray.items() for at in used]
        assert table.windows().totals().stray == 4096 * len(windows)
        assert set(table.cleaning_plan().stray) == {(ino, n, n) for ino, n in windows}


def patched_window(ino, pages, base, patches):
    """The items of a first window in which `pages` pages come from the chunk `patches`."""
    whole = extents.in_chunk(0, items.MAX_EXTENT, base * 32, 0, items.MAX_EXTENT)
    step, found = items.MAX_EXTENT // pages, []
    for n in range(pages):
        found.append(extents.in_chunk(n * step, 8192, patches * 32, n * 8192, pages * 8192))
        found.append(whole.part(n * step + 8192, (n + 1) * step))
    return [extent.put(ino)[1:] for extent in found]


async def test_aged_windows_are_named_when_they_are_cold_unless_they_are_copies(table):
    trees = Trees()
    trees.edit(patched_window(10, 128, b"a", b"b"))
    trees.edit(patched_window(11, 32, b"c", b"d"))  # too few overwrites
    trees.edit(patched_window(12, 128, b"e", b"f") + patched_window(13, 128, b"e", b"f"))
    trees.edit(patched_window(14, 256, b"e", b"g"))  # a copy with overwrites of its own
    await trees.advance(table)
    assert table.windows().aged(9) == []
    trees.edit(patched_window(15, 128, b"h", b"i"))
    await trees.advance(table, seconds=window_use.COLD)
    assert table.windows().aged(9) == [(14, 0), (10, 0)]
    await trees.advance(table, seconds=window_use.COLD + window_use.QUIET)
    assert sorted(table.windows().aged(9)) == [(10, 0), (14, 0), (15, 0)]
    await Trees().advance(table)
    assert table.windows().totals() == (0, 0, 0)
    assert table.windows().places_of_chunks([b"a" * 16]) == []


def test_a_damaged_file_is_removed(tmp_path):
    path = tmp_path / "table"
    path.write_bytes(b"no database" * 100)
    with pytest.raises(StoreFailed, match="rebuilt"), opened_table(str(path)):
        pass
    with opened_table(str(path)) as table:
        assert table.read([ROOT_INO])[0] is None


@pytest.mark.parametrize("start", [8192, items.MAX_EXTENT - 4096, 1 << 60])
async def test_a_tail_is_not_stray_wherever_the_leaves_end(table, start):
    trees, inos, page = Trees(), range(10, 30), items.encode_inline(bytes(4096))
    for pages, behind, stray in ((3, 0, 0), (3, 1, 3), (4, 0, 0), (5, 0, 5)):
        end = start + 4096 * pages
        trees.change({ino: Inode(REG, 0, size=end + behind, parent=ROOT_INO) for ino in inos})
        offsets = range(start, end, 4096)
        trees.edit([(items.extent_key(ino, at), page) for ino in inos for at in offsets])
        await trees.advance(table)
        assert table.windows().totals().stray == 4096 * stray * len(inos)
