"""Scans, exports and imports whose keyspace is dropped meanwhile."""

import io
import json

import pytest
import trio

from dfs.base.codec import pack, unpack
from dfs.base.ids import USER_SPACE
from dfs.client.keys import bulk
from dfs.client.keys.cursor import ScanCursor
from dfs.client.keys.store import open_store
from dfs.cluster.keyspaces import DROPPING, KeyspaceCatalog
from dfs.cluster.map import METADATA
from dfs.errors import InvalidArgument, KeyspaceChanged, NoQuorum, WrongKeyspace
from dfs.testing.clusters.chunk_cluster import inline
from dfs.wire.methods.kv_rpc import KvDefineRequest
from tests.unit.client.keys.world import before_request, running

full = pytest.mark.full


@pytest.fixture(autouse=True)
def no_threads(monkeypatch):
    monkeypatch.setattr(trio.to_thread, "run_sync", inline)


@pytest.mark.parametrize("kind", ["lww", pytest.param("strict", marks=full)])
async def test_a_scan_neither_ends_at_a_drop_nor_continues_in_the_successor(kind):
    separator = b"" if kind == "strict" else b"/"
    async with running() as (world, keys), open_store(world.connect("other")) as other:

        async def fill():
            await other.create_keyspace(b"a/", kind, separator=separator)
            for n in range(3):
                await other.put(b"a/g/%d" % n, b"v")

        await fill()
        cursors = {}
        for prefix in (b"", b"a/", b"a/g/"):
            page = await keys.page(prefix, limit=1)
            while not page.entries:
                page = await keys.page(prefix, page.cursor, 1)
            cursors[prefix] = page.cursor
        with pytest.raises(InvalidArgument, match="not a cursor"):
            await keys.page(b"b/", cursors[b"a/"])
        for change in (lambda: other.drop_keyspace(b"a/"), fill):
            await change()
            for prefix, cursor in cursors.items():
                with pytest.raises(KeyspaceChanged, match="keyspace a/ was dropped"):
                    await keys.page(prefix, cursor)

        # A gateway may get the cursor of a keyspace whose predecessor it remembers.
        await other.drop_keyspace(b"a/")
        await fill()
        cursor = (await other.page(b"a/g/", limit=1)).cursor
        assert len((await keys.page(b"a/g/", cursor)).entries) == 2


async def test_a_page_fails_if_only_a_replica_has_learnt_of_a_drop():
    async with running("lww", separator=b"/") as (world, keys):
        await keys.put(b"lww/g/1", b"v", level="all")
        keyspace = await keys.keyspace_of(b"lww/")
        closed = KeyspaceCatalog([keyspace._replace(state=DROPPING)]).encode()
        unaware, informed, _ = world.nodes(METADATA)
        address = keys.cluster.get_map().nodes[0].metadata_addr

        async def scan(prefix):
            args = USER_SPACE, prefix, b"", 10, {"keyspace": keyspace.id, "level": "all"}
            await keys.cluster.rpc.call(address, "kv.scan", args, timeout=5)

        await informed.kv.keyspaces.on_define(None, KvDefineRequest(closed, reserved=b""), b"")
        for prefix in (b"lww/g/", b"lww/"):
            with pytest.raises((NoQuorum, WrongKeyspace), match="dropped during the scan"):
                await scan(prefix)
        assert keyspace.id not in unaware.kv.keyspaces.catalog().discarded


def test_a_gateway_of_release_0_4_and_a_current_one_continue_each_others_cursors():
    part, after = unpack(ScanCursor(b"a/", b"row", b"keyspace").encode())
    assert ScanCursor.decode(pack((part, after))) == (b"a/", b"row", b"")
    for cursor in (ScanCursor(b"a/", b"row", b"id"), ScanCursor(b"a/", b"a/", b"id")):
        assert ScanCursor.decode(cursor.encode()) == cursor


async def test_an_export_fails_if_a_keyspace_is_dropped_before_its_turn():
    async with running("lww") as (world, keys), open_store(world.connect("other")) as other:
        await keys.put(b"lww/k", b"v")
        before_request(keys, lambda method, _: method == "kv.scan", other.drop_keyspace, b"lww/")
        with pytest.raises(KeyspaceChanged, match="keyspace lww/"):
            await keys.export_keys(b"", file := io.BytesIO())
        assert b'"count"' not in file.getvalue()


@pytest.mark.parametrize(
    ("kind", "is_replaced"),
    [("lww", False)]
    + [
        pytest.param(*case, marks=full)
        for case in (("lww", True), ("counter", False), ("strict", False), ("strict", True))
    ],
)
async def test_an_import_stops_at_a_drop_and_writes_nowhere_else(kind, is_replaced, monkeypatch):
    lines = [{"keyspace": "a/", "type": kind}, *({"key": f"a/{n}", "value": n} for n in range(4))]
    write_saved = bulk.write_saved
    async with running() as (world, keys), open_store(world.connect("other")) as other:

        async def write(store, saved, **options):
            if saved.key == b"a/2":
                await other.drop_keyspace(b"a/")
                if is_replaced:
                    await other.create_keyspace(b"a/", kind)
            return await write_saved(store, saved, **options)

        monkeypatch.setattr(bulk, "PARALLEL", 1)
        monkeypatch.setattr(bulk, "write_saved", write)
        with pytest.raises(KeyspaceChanged, match="keyspace a/ was dropped"):
            await keys.import_keys(io.BytesIO("\n".join(map(json.dumps, lines)).encode()))
        assert [entry async for entry in keys.scan(b"a/")] == []
