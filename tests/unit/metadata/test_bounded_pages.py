"""The background work of a node reads each row about once, in pages of bounded size.

The row of a blob (a tree node) is "b" and its hash. The row of a key-value entry is "r", the
partition in two bytes, the space in one byte, and the key. A *hint* is a write that a node keeps
for a replica that it could not reach.
"""

from random import Random

import pytest

from dfs.errors import Busy
from dfs.metadata import digests
from dfs.metadata.digests import BLOBS, PartitionDigests
from dfs.metadata.kv import replica, scan
from dfs.metadata.sync import antientropy, hints
from dfs.testing.sync.model_nodes import Rows, key_row, run
from dfs.testing.sync.small_maps import NOW, make
from tests.support.clusters.smallkv import KeepsHints, make_map


@pytest.fixture
def pages(monkeypatch):
    """The (cursor, number of rows) of every scan that found something."""
    found, real = [], Rows.scan

    def recording(self, prefix, after=b"", limit=1000, **bounds):
        if rows := real(self, prefix, after, limit, **bounds):
            found.append((after, len(rows)))
        return rows

    monkeypatch.setattr(Rows, "scan", recording)
    return found


def test_listing_does_not_read_the_blobs_of_neighbouring_partitions(pages, monkeypatch):
    monkeypatch.setattr(digests, "PAGE_BYTES", 500)
    monkeypatch.setattr(antientropy, "SCAN_BYTES", 5000)
    random = Random(1)
    rows = {b"b\0" + random.randbytes(31): bytes(100) for _ in range(200)}
    node = antientropy.AntiEntropy(1, None, Rows(rows), None, None, None)
    wants = [(partition, b"\xff" * 32) for partition in range(16)]
    listed, after = node.listing(BLOBS, wants, b"", b"", None)
    while after:
        keys, after = node.listing(BLOBS, wants, after, b"", None)
        listed += keys
    assert [row for row, _ in listed] == sorted(rows)
    assert max(count for _, count in pages) == 5
    assert sum(count for _, count in pages) < 220


@pytest.mark.parametrize("action", ["deliver", "drop"])
def test_large_hints_are_read_a_few_at_a_time_from_a_cursor(action, pages, monkeypatch):
    monkeypatch.setattr(hints, "BATCH_BYTES", 2500)
    nodes, _ = make()
    node = nodes[1]
    for n in range(20):
        row = key_row(b"%d" % n)
        node.store.apply(node.hints.add(row, node.put(row, bytes(1000), NOW), 3, NOW, NOW))
    pages.clear()
    assert run(nodes, 1, getattr(node.hints, action)(3, NOW), NOW) == 20
    assert max(count for _, count in pages) == 3
    assert len(dict(pages)) == len(pages)


def large_partition():
    return Rows({b"r\0\0\0%d" % n: bytes(100) for n in range(10)})


def started(store):
    sums = PartitionDigests(store)
    return replica.KvReplica(store, 1, make_map(3), digests=sums, hints=KeepsHints())


async def test_scan_reads_no_more_values_than_its_reply_holds(pages, monkeypatch):
    monkeypatch.setattr(scan, "PAGE_BYTES", 300)
    node = started(large_partition())
    rows, cursor = await scan.scan_rows(node, node.map.epoch, 0, b"", (bytes(2), b""), 1000)
    assert (len(rows), cursor, pages) == (3, b"r\0\0\0" + b"2", [(b"", 3)])


@pytest.mark.parametrize("occupied", [(), (0, 62, 63, 64, 127, 2000, 4095), range(0, 4096, 3)])
async def test_scan_skips_empty_partitions_and_misses_no_row(occupied, monkeypatch):
    stored = {b"r" + partition.to_bytes(2) + b"\0key": b"value" for partition in occupied}
    node, scans, real = started(Rows(stored)), [], Rows.scan
    monkeypatch.setattr(Rows, "scan", lambda *a, **k: scans.append(a) or real(*a, **k))
    wanted = b"".join(partition.to_bytes(2) for partition in range(4096))
    rows, cursor = await scan.scan_rows(node, node.map.epoch, 0, b"", (wanted, b""), 1000)
    assert list(rows) == sorted(stored.items())[:1000]
    assert bool(cursor) == (len(stored) > 1000)
    assert len(scans) <= 65 + 64 * len(occupied)


@pytest.mark.parametrize("limit", [("CLEARED_AT_ONCE", 3), ("CLEARED_BYTES", 300)])
def test_regained_partition_is_cleared_in_batches_and_closed_until_the_last(limit, monkeypatch):
    monkeypatch.setattr(replica, *limit)
    store = large_partition()
    # This row has a format byte and a bitmap of the partitions whose rows are current. Partition 0
    # is not among them, so the node must delete its ten old rows before it serves it again.
    store.apply([(b"nheld", b"\x01\xfe" + b"\xff" * 511)])
    for left in (7, 4, 1, 0):
        node = started(store)  # as after a crash
        ops, (reply,) = node.apply(NOW, [(node.map.epoch, (replica.GET, b"r\0\0\0" + b"9"))])
        store.apply(ops)
        assert len(store.scan(b"r")) == left
        assert isinstance(reply, Busy) if left else reply == b""
