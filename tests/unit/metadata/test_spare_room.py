"""Defragmentation gets only the room that neither the history nor the disks need."""

from types import SimpleNamespace

import pytest

from dfs.errors import Unreachable
from dfs.metadata.sums.spare_room import spare_room
from dfs.rpc import calls
from dfs.volume.history_budget import HistoryUsage
from dfs.wire.methods import gc_rpc

HISTORY = HistoryUsage(
    volume_id=b"v",
    name="v",
    points=1,
    chunk_bytes=90,
    metadata_bytes=10,
    budget=1000,
    auto_budget=3000,
    oldest=0,
    complete_since=0,
)
DISK = {"disk_total": 10_000, "disk_free": 9000, "disk_level": "ok"}


@pytest.mark.parametrize(
    ("usages", "disk", "expected"),
    [
        ([HISTORY], DISK, 400),
        ([HISTORY._replace(budget=0)], DISK, 1400),
        ([HISTORY._replace(chunk_bytes=600)], DISK, 0),
        ([], DISK, 0),
        ([HISTORY], DISK | {"disk_free": 2600}, 100),
        ([HISTORY], DISK | {"disk_level": "near"}, 0),
    ],
)
async def test_the_tightest_limit_decides_while_a_node_is_down(monkeypatch, usages, disk, expected):
    async def call(_rpc, address, method, _request, **_options):
        if address == "down":
            raise Unreachable(address)
        if method is gc_rpc.HISTORY:
            return gc_rpc.GcHistoryReply(tuple(usages)), b""
        return SimpleNamespace(space=disk), b""

    monkeypatch.setattr(calls, "call", call)
    nodes = [SimpleNamespace(metadata_addr=name, chunk_addr=name) for name in ("up", "down")]
    room = await spare_room(SimpleNamespace(rpc=None), SimpleNamespace(nodes=nodes), b"v")
    assert room == expected
