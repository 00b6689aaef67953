"""`fsck` holds little of a volume in memory, and checks one state while the volume changes."""

import tracemalloc
from functools import partial

import pytest
import trio

from dfs.base.ids import ROOT_INO
from dfs.client import fsck as module
from dfs.client.check.losses import chunk_uses, list_restore_points
from dfs.client.fsck import fsck
from dfs.client.history import tree_scan
from dfs.client.history.tree_scan import TreeScan
from dfs.client.session.requests.checkpoints import force_checkpoint
from dfs.cluster.map import CHUNK
from dfs.errors import Busy, Forbidden
from dfs.system import scratch
from dfs.volume import items
from dfs.volume.fsck.check import VolumeChecker
from dfs.volume.items import DIR, REG, Inode
from dfs.volume.overlay import Overlay
from dfs.volume.trees import tree
from tests.unit.client.history.support import past

SALT = bytes(16)
ORPHAN = 9  # the inode number of a file that no directory lists
CORRECTED = 1  # an exit status of fsck


def wide(count):
    """A directory of `count` entries with a wrong size, and an orphan of `count` extents."""
    root = Inode(DIR, 0o755, nlink=2 + count // 2, parent=ROOT_INO)
    state = {items.inode_key(ROOT_INO): root.encode()}
    state[items.inode_key(ORPHAN)] = Inode(REG, 0, size=2 * count, nlink=0).encode()
    for ino in range(10, 10 + count):
        name = b"%d" % ino
        kind = DIR if ino % 2 else REG
        nlink = 2 if kind == DIR else 1
        state[items.inode_key(ino)] = Inode(kind, 0, nlink=nlink, parent=ROOT_INO).encode()
        state[items.entry_key(ROOT_INO, items.name_hash(SALT, name))] = items.encode_entries(
            ((name, ino, kind),)
        )
        state[items.extent_key(ORPHAN, ino)] = items.encode_chunk(
            length=1, chunk_id=ino.to_bytes(32), chunk_offset=0, chunk_length=1
        )
    return state


def scan_of(state):
    root, nodes = tree.build(sorted(state.items()), SALT, 512)

    async def load(names):
        return {name: tree.decode(nodes[name]) for name in names}

    return TreeScan(load, root, Overlay(state.get))


async def test_a_scan_merges_the_changes_and_can_skip_inodes():
    state = wide(200)
    scan = scan_of(state)
    found = []
    some = []
    scan.changes.delete_range(items.extent_key(ORPHAN, 20), items.extent_key(ORPHAN, 150))
    for key in (items.USAGE_KEY, items.extent_key(ORPHAN, 70), items.inode_key(999)):
        scan.changes.put(key, b"new")
    scan.changes.put(items.inode_key(50), None)
    await scan.read(found.extend)
    assert found == list(scan.changes.merge(sorted(state.items()), b"", None))
    for ino in (0, ORPHAN, *range(40, 80), 999):
        some.clear()
        await scan.read(some.extend, inodes=[ino])
        of_inode = {(key, value) for key, value in found if key.startswith(ino.to_bytes(8))}
        assert of_inode <= set(some)
        assert len(some) < len(found) / 2


async def test_the_memory_of_check_and_repair_does_not_follow_the_volume(monkeypatch):
    for name, value in {"IN_MEMORY": 200, "PAGE": 16, "FAN_IN": 8}.items():
        monkeypatch.setattr(scratch, name, value)
    monkeypatch.setattr(tree_scan, "FETCH", 4)
    peaks = []
    for count in (400, 400, 2400):  # The first run loads modules.
        scan = scan_of(wide(count))
        checker = VolumeChecker(SALT, scratch.Scratch())
        tracemalloc.start()
        try:
            await scan.check(checker)
            planned = await scan.plan_repair(checker, now=0, mint=int)
            _current, peak = tracemalloc.get_traced_memory()
            peaks.append(peak)
        finally:
            tracemalloc.stop()
        assert len(planned.effects) == 4  # the usage, the root, the orphan and its extents
    _first, small, large = peaks
    assert large - small < (2400 - 400) * 100  # under 100 bytes for each further entry


async def test_chunks_are_counted_once_across_batches_and_beyond_the_list(monkeypatch):
    monkeypatch.setattr(module, "BATCH", 2)
    monkeypatch.setattr(module, "LISTED", 1)
    async with past() as p:
        async with p.open() as v:
            for number in range(9):
                await v.write_bytes(f"f{number}", bytes([1 + number % 3]) * 100_000)
        root = (await p.keep()).root
        content = await (await p.session()).read_tree(root, lambda txn: list(txn.view.scan()))
        chunk_ids = list(dict(chunk_uses(content)))  # The nine files share three chunks.
        drop_one_replica = partial(p.world.nodes(CHUNK)[1].store.drop, chunk_ids)
        await drop_one_replica()
        report = await fsck(p.cluster, "v", all_copies=True)
        assert (report.chunks, report.copies, len(report.problems)) == (3, 6, 1)
        assert report.lines()[0].endswith("3 problems (2 not listed)")
        await trio.sleep(10)
        await drop_one_replica()
        report = await fsck(p.cluster, "v", all_copies=True, repair=True)
        assert (report.status, report.copies, report.unlisted_repairs) == (CORRECTED, 9, 2)


@pytest.mark.parametrize("case", ["large", "collected", "interrupted", "forbidden"])
async def test_a_state_is_pinned_only_while_it_is_checked(monkeypatch, case):
    """A pin is a temporary snapshot, which protects a tree from garbage collection.

    `fsck` pins a large tree at once, and a small one only after it has missed a node.
    """

    async def take_unless_collected(session, names):
        kept_roots = [state.root for state in await list_restore_points(p.cluster, volume)]
        is_pinned = kept_roots == names
        pinned.append(is_pinned)
        if not is_pinned:
            raise tree.Missing(*names)
        if case == "interrupted":
            scope.cancel()
        return await tree_scan.take_nodes(session, names)

    async def refuse(*_args, **_options):
        raise Forbidden("the cause")

    monkeypatch.setattr(module, "take_nodes", take_unless_collected)
    monkeypatch.setattr(module, "PIN_LEVEL", 0 if case == "large" else 9)
    async with past() as p:
        volume = (await p.session()).volume
        pinned = []  # for each read of the tree
        await force_checkpoint(p.cluster, volume)
        if case == "forbidden":
            monkeypatch.setattr(module.pins, "pin", refuse)
            with pytest.raises(Busy, match="the cause"):
                await fsck(p.cluster, "v")
            return
        with trio.CancelScope() as scope:
            assert (await fsck(p.cluster, "v")).ok
        assert scope.cancelled_caught == (case == "interrupted")
        assert pinned == ([True] if case == "large" else [False, True])
        assert await list_restore_points(p.cluster, volume) == []
