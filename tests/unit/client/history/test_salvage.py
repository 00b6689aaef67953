"""Salvaging volumes whose tree has lost nodes on all replicas.

A volume's metadata is a tree, which each checkpoint rewrites, plus the journal entries since then.
`fsck` rebuilds lost tree nodes from the journal, or else from a restore point. Its report lists
files that went back in time as `older`, and files without any source as `lost`.

`p` is a simulated cluster with the volume "v", and `p.keep()` creates a restore point.
"""

import contextlib
import errno
from collections import namedtuple
from random import Random
from unittest.mock import AsyncMock, Mock

import pytest

from dfs.base.formatting import local_time
from dfs.base.ids import ROOT_INO
from dfs.client.check.losses import lost_files
from dfs.client.data.contents import scan_extents
from dfs.client.fsck import fsck
from dfs.client.history import salvage
from dfs.client.history.restore_points import current_state, read_restore_points
from dfs.client.history.versions import history_of
from dfs.client.registry import open_registry, open_volume_by_name
from dfs.client.session.view.backlog import read_backlog
from dfs.client.snapshots import list_snapshots
from dfs.client.volumes.links import VolumeLinks
from dfs.cluster.map import METADATA
from dfs.errors import Corrupt, DfsError, FsError, InUse
from dfs.metadata.gc.cycle import GcCycle
from dfs.metadata.gc.refcounts import RefCounts
from dfs.volume import extents, items
from dfs.volume.effects import DELETE_RANGE
from dfs.volume.trees import tree
from dfs.volume.trees.nodecache import NodeCache
from dfs.wire.geo_report import SITE
from tests.support.plugins.tiers import tiered
from tests.unit.client.history.support import past

NAMES = [f"d/f{number:03}" for number in range(200)]
SOUND, CORRECTED, PROBLEMS_REMAIN = 0, 1, 4  # the exit statuses of fsck
SPACING = 8 << 20  # bytes between the numbers in a sparse file

Tree = namedtuple("Tree", "root nodes")
Seen = namedtuple("Seen", "ino mode nlink size mtime data")  # `data` is an errno if the read failed


async def newest(p):
    """(root of the newest tree, all its nodes by id)."""
    info = await open_volume_by_name(p.cluster, "v")
    root = (await current_state(p.cluster, info.volume_id)).root
    nodes = NodeCache(1 << 30)
    while True:
        try:
            return Tree(root, dict(tree.reachable(nodes.get, root, set())))
        except tree.Missing as e:
            nodes.add(await p.cluster.blobs.get_many(e.hashes))


def ino_of(key):
    ino, _type, _suffix = items.split_key(key)
    return ino


def leaf(nodes, key):
    """The leaf that holds a key."""
    return next(
        name
        for name, node in nodes.items()
        if node.level == 0 and node.keys[0] <= key <= node.keys[-1]
    )


async def forget(p):
    """Make the replicas drop all journal entries that they need not keep."""
    for machine in p.world.machines:
        machine.crash()
    for machine in p.world.machines:
        await machine.start()


async def lose(p, *nodes):
    """Delete tree nodes from every replica that is up."""
    for node in p.world.nodes(METADATA):
        await node.blobs.discard(nodes, lambda: True)


async def snapshots(p):
    async with open_registry(p.cluster) as volumes:
        return await list_snapshots(volumes, "v")


async def contents(v):
    """Everything that can be seen of a volume, by path."""
    found = {}
    async for path, attr in v.walk(""):
        try:
            data = await v.read_bytes(path) if attr.is_file else b""
        except FsError as e:
            data = e.errno
        found[path] = Seen(attr.ino, attr.mode, attr.nlink, attr.size, attr.mtime, data)
    return found


async def write(v, names, text):
    for name in names:
        await v.write_bytes(name, (text + name).encode() * 9)


@pytest.mark.full
async def test_changes_of_the_last_checkpoint_are_recovered_exactly():
    async with past() as p:
        async with p.open() as v:
            await v.mkdir("d")
            await write(v, NAMES, "one ")
            await p.keep()
            await write(v, NAMES[50:90], "two ")
        root, nodes = await newest(p)
        async with p.open() as v:  # lies on top, in the journal
            await write(v, NAMES[80:95], "three ")
            before = await contents(v)
        await lose(p, root, leaf(nodes, items.inode_key(before["d/f060"].ino)))
        found = await fsck(p.cluster, "v")
        assert found.status == PROBLEMS_REMAIN
        _kind, problem = found.problems[0]
        assert "nothing is lost" in problem
        assert (found.older, found.lost, found.planned) == ([], [], [])
        done = await fsck(p.cluster, "v", repair=True)
        assert done.status == CORRECTED, done.lines()
        _kind, repair = done.repaired[0]
        assert "rebuilt the volume exactly" in repair
        assert len(done.repaired) == 1
        assert (await fsck(p.cluster, "v")).status == SOUND
        async with p.open() as v:
            assert await contents(v) == before
            await write(v, ["d/new"], "goes on")
        await newest(p)


@pytest.mark.full
async def test_items_missing_from_the_journal_come_from_the_newest_restore_point(monkeypatch):
    async with past() as p:
        async with p.open() as v:
            await v.mkdir("d")
            await write(v, NAMES, "one ")
            state = await p.keep()
            then = await contents(v)
            await write(v, NAMES[60:61], "two ")  # makes its leaf a new one
            await v.remove(NAMES[62])  # and does not come back from the old one
            await p.keep()
            for number in range(3):  # the journal forgets what came before
                await write(v, NAMES[-5:], f"{number} ")
                await p.keep("snap" if number == 1 else "")
            await v.remove(NAMES[3])
            before = await contents(v)
        _, nodes = await newest(p)
        await forget(p)
        gone = leaf(nodes, items.inode_key(before["d/f060"].ino))
        inside = {ino_of(key) for key in nodes[gone].keys}
        await lose(p, gone)
        async with p.open() as v:
            with pytest.raises(FsError):
                await v.read_bytes("d/f060")
        found = await fsck(p.cluster, "v")
        assert found.status == PROBLEMS_REMAIN
        paths = {older.path.removeprefix("/") for older in found.older}
        assert paths == {path for path in before if before[path].ino in inside}
        assert {older.time for older in found.older} == {state.time}
        with monkeypatch.context() as patch:
            links = VolumeLinks("", "here", "group", {"there": (SITE, "")})
            patch.setattr("dfs.client.fsck.VolumeLinks", Mock(of=lambda *_: links))
            with pytest.raises(InUse, match="there would do the same"):
                await fsck(p.cluster, "v", repair=True)
        async with p.open(mode="ro"):
            with pytest.raises(InUse):
                await fsck(p.cluster, "v", repair=True)
        done = await fsck(p.cluster, "v", repair=True)
        assert done.status == CORRECTED
        assert done.older == found.older
        assert [state.name for state in done.damaged] == ["", "", "snap", ""]
        assert "4 restore points from" in done.lines()[-1]
        assert "including the snapshots snap" in done.lines()[-1]
        assert any(f"as of {local_time(state.time)}" in line for line in done.lines())
        again = await fsck(p.cluster, "v")
        assert (again.status, len(again.damaged)) == (SOUND, 4)
        assert (await fsck(p.cluster, "v", all_copies=True)).status == PROBLEMS_REMAIN
        lost = await lost_files(p.cluster, "v")
        assert [file.snapshots for file in lost] == [(), (), (), ("snap",)]
        assert "v:/.snapshots/snap: a part of the metadata is lost" in str(lost[-1])
        async with p.open() as v:
            after = await contents(v)
            for path, seen in before.items():
                assert after[path] == (then[path] if path == "d/f060" else seen)
            assert after.keys() == before.keys()
            await write(v, ["d/new"], "goes on")
        await newest(p)
        async with open_registry(p.cluster) as volumes:
            info = await volumes.find("v")
            states = (await volumes.read(lambda txn: read_restore_points(txn, info))).by_time()
        history = await history_of(await p.session(), (b"d", b"f060"), states)
        assert [(version.state, version.what) for version in history.versions] == [
            (state, ("oldest",))
        ]
        assert history.unread == 4


@pytest.mark.full
async def test_unrecoverable_data_is_reported_and_never_reads_as_zeros(monkeypatch):
    # Draining would give the newest tree other leaves, so that the restore points kept theirs.
    monkeypatch.setattr("dfs.client.data.rewriting.draining.LEFT_BEHIND", 1 << 20)
    async with past() as p:
        async with p.open() as v:
            await v.mkdir("d")
            async with v.open("large", "wb") as file:
                for number in range(400):
                    await file.seek(number * 200_000)
                    await file.write(b"%d" % number * 100)
                    await file.flush()
            await write(v, NAMES, "one ")
            await p.keep("first")
            for number in range(3):
                await write(v, NAMES[-5:], f"{number} ")
                await p.keep()
            before = await contents(v)
        _, nodes = await newest(p)
        await forget(p)
        ino = before["large"].ino
        await lose(
            p,
            leaf(nodes, items.extent_key(ino, 20_000_000)),
            leaf(nodes, items.inode_key(before["d/f060"].ino)),
        )
        found = await fsck(p.cluster, "v")
        done = await fsck(p.cluster, "v", repair=True)
        assert {str(x) for x in found.lost} == {str(x) for x in done.lost}
        assert done.status == PROBLEMS_REMAIN
        async with p.open() as v:
            after = await contents(v)
            assert "more files may be lost" in str(done.lost[0])
            lost = {loss.path.removeprefix("/") for loss in done.lost[1:]}
            missing = before.keys() - after.keys()
            assert "d/f060" in missing
            assert {p for p, seen in after.items() if seen.data == errno.EIO} == lost - missing
            assert "large" in lost
            async with v.open("large", "rb") as file:
                assert await file.read(100) == before["large"].data[:100]
                await file.seek(20_000_000)
                with pytest.raises(FsError):
                    await file.read(100)
            reported = "\n".join(text for _, text in done.repaired)
            assert after.keys() <= before.keys()
            for path in after.keys() - lost - {"d"}:
                if f"(/{path}): recreated the inode of a file" in reported:
                    assert after[path].data == before[path].data
                else:
                    assert after[path] == before[path]


@pytest.mark.full
async def test_a_lost_root_is_recovered_from_a_restore_point_and_the_journal():
    async with past() as p:
        async with p.open() as v:
            await v.mkdir("d")
            await v.mkdir("e/deep", parents=True)
            await write(v, [*NAMES, "e/1", "e/deep/2"], "one ")
            state = await p.keep()
            then = await contents(v)
            await write(v, NAMES[60:61], "two ")
            roots = [(await newest(p)).root]
            for name in ("a", "b", "c"):
                await write(v, [name], "lost ")
                roots.append((await newest(p)).root)
        await forget(p)
        async with p.open() as v:  # these are in the journal, and need the root
            await v.rename("d/f007", "moved")
            await write(v, ["d/f008", "new"], "three ")
            now = await contents(v)
        await lose(p, *roots)
        with pytest.raises(FsError):  # the directory changed, and it is nowhere
            async with p.open():
                pass
        found = await fsck(p.cluster, "v")
        assert found.status == PROBLEMS_REMAIN
        done = await fsck(p.cluster, "v", repair=True)
        assert done.older == found.older
        assert {older.time for older in done.older} == {state.time}
        assert [older.what for older in done.older if older.path.startswith("/e")] == ["all of it"]
        assert (await fsck(p.cluster, "v")).status == SOUND
        async with p.open() as v:
            after = await contents(v)
            assert after.keys() == now.keys() - {"a", "b"}
            for path in after.keys() - {"d", ""}:
                assert after[path] == (then[path] if path == "d/f060" else now[path])
        assert await snapshots(p) == []
        counts = RefCounts(":memory:")
        for _ in range(5):  # nobody keeps what the volume was made of
            assert not [x for x in (await GcCycle(p.cluster, counts).run()).held_up if "tree" in x]
        assert (await fsck(p.cluster, "v")).status == SOUND


async def test_nothing_is_repaired_while_an_unresponsive_replica_may_have_the_node():
    async with past() as p:
        async with p.open() as v:
            await write(v, ["a"], "one ")
        root, _ = await newest(p)
        p.world.machines[0].crash()
        await lose(p, root)
        with pytest.raises(DfsError, match="n1"):
            await fsck(p.cluster, "v", repair=True)
        await p.world.machines[0].start()
        assert (await fsck(p.cluster, "v", repair=True)).status == SOUND


@pytest.mark.full
async def test_a_volume_of_which_nothing_is_left_is_not_replaced_by_an_empty_one(monkeypatch):
    monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    async with past() as p:
        async with p.open() as v:
            await write(v, ["a"], "one ")
        root, _ = await newest(p)
        await lose(p, root)
        for repair in (False, True):
            with pytest.raises(Corrupt, match="has no restore point"):
                await fsck(p.cluster, "v", repair=repair)
        monkeypatch.undo()
        assert (await fsck(p.cluster, "v", repair=True)).status == CORRECTED  # the journal had it


@pytest.mark.full
@pytest.mark.parametrize("lost", ["root", "leaf", "leaf, not repeated", "leaf and journal"])
async def test_a_salvage_holds_only_the_lost_part_of_a_large_file(lost, monkeypatch):
    step = items.MAX_EXTENT // 4
    count = 3000  # extents
    held = []  # the numbers of items that the salvage had in memory

    class Measured(salvage.GapSalvage):
        def prove(self, salt):
            held.append(len(self._content))
            return super().prove(salt)

        def reconcile(self, state):
            held.append(len(self._content))
            return super().reconcile(state)

    async def put(v, numbers, data):
        wanted = [extents.inline(n * step, data).put(ino) for n in numbers]
        await v.fs.session.transact(lambda txn: txn.extend(wanted))
        await v.fs.session.commit_pending()

    monkeypatch.setattr(salvage, "GapSalvage", Measured)
    if lost == "leaf and journal":
        monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    elif lost == "leaf, not repeated":
        monkeypatch.setattr(salvage._Job, "_repeat_checkpoint", AsyncMock(return_value=False))
    async with past() as p:
        async with p.open() as v:
            await v.write_bytes("large", b"")
            ino = (await v.stat("large")).ino
            await v.fs.setattr(ino, size=count * step)
            await put(v, range(count), b"old" * 30)
            await p.keep()
            await put(v, [1500], b"new" * 30)
        root, nodes = await newest(p)
        await lose(p, root if lost == "root" else leaf(nodes, items.extent_key(ino, 1500 * step)))
        done = await fsck(p.cluster, "v", repair=True)
        assert done.status == CORRECTED, done.lines()
        assert max(held) < count / 8
        reverted = lost == "leaf and journal"
        assert [(x.path, x.what) for x in done.older] == ([("/large", "data")] if reverted else [])
        async with p.open() as v:
            found = await v.fs.session.read(lambda txn: scan_extents(txn, ino, 0, count * step))
        assert len(found) == count
        changed = [e.offset for e in found if e.data != b"old" * 30]
        assert changed == ([] if reverted else [1500 * step])


@pytest.mark.full
async def test_a_salvage_does_not_rely_on_nodes_that_a_checkpoint_replaces_meanwhile(monkeypatch):
    build = salvage._Job._build

    async def overtaken(job, scan):
        monkeypatch.undo()
        built = await build(job, scan)
        await job._session.transact(lambda txn: txn.delete(key))
        await job._session.commit_pending()
        await current_state(p.cluster, job._session.volume)
        await lose(p, leaf(nodes, key))  # as GC would
        return built

    monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    monkeypatch.setattr(salvage._Job, "_build", overtaken)
    async with past() as p:
        async with p.open() as v:
            for number in range(30):
                await v.write_bytes(f"{number}", bytes(4000))
            await p.keep()
            await v.write_bytes("29", b"x" * 4000)
            key, last = [items.extent_key((await v.stat(name)).ino, 0) for name in ("12", "29")]
        _, nodes = await newest(p)
        await lose(p, leaf(nodes, last))
        assert (await fsck(p.cluster, "v", repair=True)).status == CORRECTED
        assert (await fsck(p.cluster, "v")).status == SOUND


async def change(v, random, names):
    """Do something at random."""
    name = random.choice(names)
    there = await v.exists(name)
    match random.randrange(7):
        case 0 | 1 | 2:
            size = random.choice((30, 700, 9000))
            await v.write_bytes(name, random.randbytes(size // 8) * 8)
        case 3 if there:
            async with v.open(name, "r+b") as file:
                await file.seek(random.randrange(12_000))
                await file.write(random.randbytes(300))
        case 4 if there:
            await v.remove(name)
        case 5 if there:
            await v.rename(name, random.choice(names))
        case 6 if there:
            target = random.choice(names)
            if not await v.exists(target):
                parent = await v.stat(target.rpartition("/")[0])
                await v.fs.link(
                    (await v.stat(name)).ino, parent.ino, target.split("/")[-1].encode()
                )


async def short_backlog(session):
    """No more of the journal than every client needs."""
    covered = session.view.root_seq
    _, found = await read_backlog(session)
    return covered, [(seq, entry) for seq, entry in found if seq > covered]


@pytest.mark.sweep(tiered(range(2), default=0))
async def test_every_difference_after_a_salvage_is_reported(seed, monkeypatch):
    random = Random(seed)
    if seed % 3:
        monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    names = [f"{d}/{number}" for d in ("a", "a/b", "c") for number in range(60)]
    async with past(seed) as p:

        def other():  # no client has the write lease then, and entries hold patches
            return p.open() if seed % 2 else contextlib.nullcontext()

        async with p.open() as v, other():
            await v.mkdir("a/b", parents=True)
            await v.mkdir("c")
            for _ in range(random.randrange(1, 6)):
                for _ in range(random.choice((5, 50, 300))):
                    await change(v, random, names)
                await p.keep()
        _, nodes = await newest(p)
        async with p.open() as v, other():
            for _ in range(random.choice((0, 5, 50))):
                await change(v, random, names)
            now = await contents(v)
        count = random.randrange(1, 4)
        await lose(p, *random.sample(sorted(nodes), min(count, len(nodes))))
        try:
            found = await fsck(p.cluster, "v")
        except Corrupt:  # nothing is left, and nothing is changed
            return
        done = await fsck(p.cluster, "v", repair=True)
        assert found.status == PROBLEMS_REMAIN
        assert done.status in (CORRECTED, PROBLEMS_REMAIN)
        assert found.older == done.older
        again = await fsck(p.cluster, "v")
        # Neither version of bytes stored twice is chosen. The report of this is checked below.
        left = {kind for kind, text in again.problems if "overlapping extents" not in text}
        assert left <= {"C1"}  # chunks with too few replicas
        reported = [x.path for x in (*done.older, *done.lost)] + [text for _, text in done.repaired]
        whole = tuple(
            older.path.rstrip("/") + "/" for older in done.older if older.what == "all of it"
        )

        def named(path):
            """Whether the report mentions this path."""
            name = path.rpartition("/")[2]
            return f"/{path}".startswith(whole) or any(
                f"/{path}" == text or f"/{path})" in text or f"{name.encode()}" in text
                for text in reported
            )

        async with p.open() as v:
            after = await contents(v)
        named_inodes = {seen[path].ino for seen in (now, after) for path in seen if named(path)}
        # A loss at the root says that more files may be lost, whose names are unknown.
        unknown_losses = "/" in [loss.path for loss in done.lost]
        silent = set()  # the differences that the report does not explain
        for path in now.keys() | after.keys():
            old, new = now.get(path), after.get(path)
            if old == new or named(path):
                continue
            if old and old.ino in named_inodes:  # reported under another hard link
                continue
            above = path.split("/")[:-1]
            parent_named = any(named("/".join(above[: i + 1])) for i in range(len(above)))
            # A report about a directory explains a changed entry, but not a changed file.
            same_file = old and new and old.ino == new.ino
            if same_file or not (unknown_losses or parent_named):
                silent.add(path)
        assert silent - {"", "a", "a/b", "c", "lost+found"} == set()


async def lose_the_middle_of_a_file(p, *, preallocated=False):
    """Write numbers at the multiples of 8 MiB, and lose a leaf. Returns the lost numbers."""
    async with p.open() as v:
        await v.write_bytes("large", b"")
        ino = (await v.stat("large")).ino
        await v.fs.setattr(ino, size=600 * SPACING)
        if preallocated:
            await p.keep()
        wanted = [extents.inline(n * SPACING, b"%100d" % n).put(ino) for n in range(600)]
        await v.fs.session.transact(lambda txn: txn.extend(wanted))
    _, nodes = await newest(p)
    gone = leaf(nodes, items.extent_key(ino, 300 * SPACING))
    await lose(p, gone)
    return [items.suffix_u64(key) // SPACING for key in nodes[gone].keys]


async def number_at(v, path, place):
    async with v.open(path, "rb") as file:
        await file.seek(place * SPACING)
        return await file.read(100)


async def test_a_lost_range_that_is_too_long_to_mark_splits_the_file(monkeypatch):
    monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    monkeypatch.setattr("dfs.volume.fsck.salvage.MARKED", 2 * items.MAX_EXTENT)
    async with past() as p:
        lost = await lose_the_middle_of_a_file(p)
        planned = (await fsck(p.cluster, "v")).planned
        done = await fsck(p.cluster, "v", repair=True)
        async with p.open() as v:
            assert await number_at(v, "large", lost[-1]) == b""
            assert int(await number_at(v, "large", lost[0] - 2)) == lost[0] - 2
            (rest,) = [path async for path, attr in v.walk("lost+found") if attr.is_file]
            for place, number in enumerate(range(lost[-1] + 1, 600)):
                assert int(await number_at(v, rest, place)) == number
        rest_offset = (lost[-1] + 1) * SPACING
        assert all(f"from byte {rest_offset} " in str(x) for x in (planned, done.repaired))
        again = await fsck(p.cluster, "v")
        assert [loss.path for loss in again.lost] == ["/large"]


async def test_lost_data_does_not_become_the_hole_that_a_restore_point_has_there(monkeypatch):
    monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    async with past() as p:
        lost = await lose_the_middle_of_a_file(p, preallocated=True)
        done = await fsck(p.cluster, "v", repair=True)
        assert "/large" in [loss.path for loss in done.lost], done.lines()
        async with p.open() as v:
            with pytest.raises(FsError):
                await number_at(v, "large", lost[-1])


async def test_the_released_function_returns_the_whole_volume():
    async with past() as p:
        await lose_the_middle_of_a_file(p)
        info = await open_volume_by_name(p.cluster, "v")
        _, exact, outcome, _, _ = await salvage.salvage(p.cluster, info, repair=False)
        assert exact
        keys = [key for key, _ in outcome.content]
        assert sum(kind == items.EXTENT for _, kind, _ in map(items.split_key, keys)) == 600
        assert outcome.findings.path(ino_of(keys[-1])) == "/large"


async def test_a_file_that_has_grown_since_its_recovered_inode_stays_usable(monkeypatch):
    monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    async with past() as p:
        async with p.open() as v:
            attr, handle = await v.fs.create(ROOT_INO, b"log", 0o644)
            await v.fs.release(handle)
            await p.keep()
            await v.fs.setattr(attr.ino, size=60_000)
            wanted = [extents.inline(n * 100, b"%100d" % n).put(attr.ino) for n in range(600)]
            await v.fs.session.transact(lambda txn: txn.extend(wanted))
        _, nodes = await newest(p)
        await lose(p, leaf(nodes, items.inode_key(attr.ino)))
        done = await fsck(p.cluster, "v", repair=True)
        async with p.open() as v, v.open("log", "r+b") as file:
            await file.write(b"x" * 60_000)
        assert (await fsck(p.cluster, "v")).problems == []
        assert [(loss.path, loss.offset) for loss in done.lost] == [("/log", 0)]


@pytest.mark.full
async def test_the_end_of_the_last_lost_extent_does_not_become_a_hole(monkeypatch):
    async def rewrite(length):
        group = items.group(ino, items.EXTENT)
        wanted = [(DELETE_RANGE, group, items.group_end(group))]
        wanted += [extents.inline(at, b"x" * length).put(ino) for at in range(0, 60_000, length)]
        await v.fs.session.transact(lambda txn: txn.extend(wanted))

    monkeypatch.setattr(salvage, "read_backlog", short_backlog)
    async with past() as p:
        async with p.open() as v:
            await v.write_bytes("table", bytes(60_000))
            ino = (await v.stat("table")).ino
            await rewrite(100)
            await p.keep()
            await rewrite(200)
        _, nodes = await newest(p)
        gone = leaf(nodes, items.extent_key(ino, 30_000))
        await lose(p, gone)
        (loss,) = (await fsck(p.cluster, "v", repair=True)).lost
        assert (loss.offset, loss.length) == (items.suffix_u64(nodes[gone].keys[-1]) + 100, 100)
