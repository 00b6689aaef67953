"""Calls of release 0.3 whose successors work in pages or steps."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from dfs.chunkserver.index import ChunkEntry
from dfs.chunkserver.ledger import SegmentLedger
from dfs.chunkserver.recovery import StoreRecovery, recover
from dfs.chunkserver.segmentfiles import SegmentFiles, create_segment
from dfs.cli.lookup import expand_location
from dfs.client.geo.merge.bindings import BindingTable
from dfs.client.geo.merge.receipts import new_receipts
from dfs.client.geo.merge.records import CONFLICT_KEYS, ID_SIZE
from dfs.client.geo.merge.settle import settle
from dfs.client.geo.merge.state import SharedState
from dfs.client.geo.trees import TreeReader
from dfs.volume.nodecache import NodeCache

from dfs.base.ids import with_copies
from dfs.chunkserver import peers, records
from dfs.cli.common.location import VolumeLocation
from dfs.client.transfer.local import LocalTree
from dfs.client.transfer.tree import listing_of
from dfs.errors import NotFound
from dfs.metadata.gc.counting import RootCounter, Unreadable
from dfs.metadata.gc.quotas import QuotaEnforcer
from dfs.metadata.gc.refcounts import RefCounts
from dfs.s3.store.name_index import NameIndex
from dfs.testing.gc.model_machines import SmallIndex
from dfs.volume import items, tree
from dfs.wire.methods.chunk_rpc import ChunkListReply
from tests.unit.chunkserver.store_kit import environment

SALT = bytes(16)


async def test_a_root_is_counted_and_released_completely_or_not_at_all():
    extent = items.encode_chunk(9, bytes(32), 0, 9)
    root, blobs = tree.build([(items.extent_key(ino, 0), extent) for ino in range(2000)], SALT)

    async def fetch(names):
        if damaged and names != [root]:
            raise NotFound("lost")
        return blobs

    counts = RefCounts(":memory:")
    tally = RootCounter(counts, fetch)
    for change, nodes in ((tally.add_root, len(blobs)), (tally.remove_root, 0)):
        before, damaged = (counts.roots(), counts.totals()), True
        with counts.transaction(), pytest.raises(Unreadable):
            await change(root, SALT)
        assert (counts.roots(), counts.totals()) == before
        damaged = False
        await change(root, SALT)
        assert counts.totals()["nodes"] == nodes


async def test_quotas_are_checked_without_a_budget():
    info = SimpleNamespace(volume_id=b"v", params={})
    enforcer = QuotaEnforcer(None, RefCounts(":memory:"), [info], {}, {b"v"})
    enforcer._check_volume, enforcer._notify_nodes = AsyncMock(), AsyncMock()
    assert await enforcer.check({b"v": b"root"}) == {}
    assert not enforcer._check_volume.call_args.args[-1].spent


async def test_a_segment_is_created_recovered_and_unlinked():
    disk, nonce = environment(None, 1).disk, bytes(records.NONCE)
    assert recover(disk, SegmentLedger(10)).segments == StoreRecovery({}).segments == {}
    with create_segment(disk, 1, nonce) as segment:
        assert segment.file.size() == segment.size
    found = recover(disk, SegmentLedger(10))
    files = SegmentFiles(disk, found.segments, found.notes)
    assert (files.vanished(), [*await files.allocated()]) == ("", [1])
    await files.unlink(1)
    assert "was deleted" in files.vanished()
    files.forget(1)
    assert files.vanished() == ""


async def test_a_partition_is_listed_in_full(monkeypatch):
    index, entry = SmallIndex(), ChunkEntry(1, 2, 3, 4, 5, 6)
    ids = [bytes(2) + bytes([n]) * 30 for n in range(1, 6)]
    for chunk_id in (*ids, bytes(2) + with_copies(ids[0], 2)[2:], b"\xff" * 32):
        index.put(chunk_id, entry)
    assert index.partition(0, 0) == [(chunk_id, entry) for chunk_id in ids]

    async def call(_self, _number, _method, args):
        return ChunkListReply([(chunk_id, 1, 1, 1) for chunk_id, _ in index.after(*args)]), b""

    monkeypatch.setattr(peers, "PAGE", 2)
    monkeypatch.setattr(peers.ChunkPeers, "call", call)
    listed = await peers.ChunkPeers(None, 1, None).list_partition(2, 0)
    assert [chunk.chunk_id for chunk in listed] == [*index][:-1]


async def test_the_merge_takes_and_returns_lists_and_sets():
    reader, a, b = TreeReader(None, NodeCache(), SALT), b"a" * ID_SIZE, b"b" * ID_SIZE
    state, bindings = SharedState(reader.open(tree.EMPTY)), BindingTable(reader.open(tree.EMPTY))
    for families in ({a}, {b}):
        await bindings.put_pending(families)
        assert await bindings.pending() == families
    await settle(state, bindings, changed := {a})
    assert (changed, await bindings.pending()) == ({a}, set())
    await state.tree.put(CONFLICT_KEYS + a + b"name\0" + b, b"\1")
    assert await state.conflicts() == [((a, b"name"), b)]
    assert await new_receipts(state.tree, state.tree) == []


async def test_a_tree_lists_a_dict_and_needs_no_other_listing(tmp_path):
    for name in "ba":
        (tmp_path / name).touch()
    local = LocalTree(bytes(tmp_path))
    top = await local.resolve(bytes(tmp_path))
    entries = await local.list(top)
    assert entries.keys() == {b"a", b"b"}
    assert [*await listing_of(SimpleNamespace(list=local.list), top)] == sorted(entries.items())


async def test_a_location_expands_to_a_list():
    place = VolumeLocation("v", b"/file", False)
    assert await expand_location(None, place=place) == [place]


def test_a_name_index_adds_one_name():
    index = NameIndex([b"b"])
    index.add(name=b"a")
    assert index.page(b"", 9) == [b"a", b"b"]
