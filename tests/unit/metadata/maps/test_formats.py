"""The stored and wire formats of membership, which must stay readable.

The file `life` holds (format, boot number, nonce) of a node's last start, and its peers keep the
same tuple in a "boot row". The "rebalance" row holds (format, map epoch, ((node, bitmap of the
partitions pushed to it), ...)). The progress reports say how far a node is in a map transition.
"""

import random
from pathlib import Path

import pytest

from dfs.base.clock import SystemClock
from dfs.base.codec import pack, unpack
from dfs.cluster.changes.joint_quorum import ChunkProgress, MetadataProgress, bitmap
from dfs.cluster.settings import ClusterSettings
from dfs.cluster.settings import decode as decode_settings
from dfs.env import Env
from dfs.errors import Corrupt, RemoteProtocolError
from dfs.metadata.maps import rebalance
from dfs.metadata.maps.agreement import decode_entry, encode_entry, genesis_of
from dfs.metadata.maps.boot import FILE, BootGuard, _decode
from dfs.metadata.maps.rebalance import Rebalance
from dfs.rpc.mapkeeper import MapKeeper
from dfs.testing.clusters.changing_cluster import first_map, member
from dfs.testing.simulator.disk import SimDisk

FIRST = first_map(3)
MOVING = FIRST.begin([*FIRST.nodes, member(4)])
PROGRESS = MetadataProgress(2, {4: bitmap([0, 9, 4095])}, ((b"v" * 16, (1, 2, 4), 3, True),), True)
CHUNKS = ChunkProgress(2, bitmap([7]))


def golden():
    """Everything by name, as the code writes it today."""
    return {
        "life": pack((1, 7, b"n" * 16)),
        "boot row": pack((1, 300, b"m" * 16)),
        "rebalance": pack((1, 2, ((4, bitmap([1, 4095])),))),
        "map entry": encode_entry(1_700_000_000_000_000_000, "a note", b"an encoded map"),
        "progress": pack(PROGRESS.fields()),
        "chunk progress": pack(CHUNKS.fields()),
        "settings": ClusterSettings(60.0, {"later": 1}).encode(),
    }


def stored():
    path = Path(__file__).parents[3] / "data" / "membership-v1.txt"
    lines = [line for line in path.read_text().splitlines() if not line.startswith("#")]
    return {name: bytes.fromhex(data) for name, _, data in (x.partition(": ") for x in lines)}


def test_encodings_match_the_golden_bytes():
    assert golden() == stored()


def test_golden_bytes_are_decoded():
    data = stored()
    assert _decode(data["life"], "life") == (7, b"n" * 16)
    assert _decode(data["boot row"], "row") == (300, b"m" * 16)
    assert MetadataProgress.from_fields(unpack(data["progress"])) == PROGRESS
    assert ChunkProgress.from_fields(unpack(data["chunk progress"])) == CHUNKS
    assert decode_settings([data["settings"]]) == ClusterSettings(60.0, {"later": 1})
    assert unpack(data["map entry"])[1:3] == (1_700_000_000_000_000_000, "a note")
    entry = encode_entry(5, "n", MOVING.encode())
    assert decode_entry(entry) == (5, "n", MOVING)
    assert decode_entry(genesis_of(FIRST))[2] == FIRST


def env(disk):
    return Env(SystemClock(), disk, None, None, random.Random(1))


class Rows(dict):
    """A store of rows, as far as these parts use one."""

    async def batch(self, ops, *, essential=False):
        self.update(ops)


async def test_the_format_of_the_life_file_is_unchanged():
    disk = SimDisk(random.Random(1))
    disk.write_atomic(FILE, stored()["life"])
    boot = BootGuard(env(disk), 1, FIRST.node(1), MapKeeper(FIRST), Rows())
    boot.begin()
    assert boot.boot == 8
    boot._take(boot.boot)
    file = disk.open(FILE)
    assert file.pread(file.size(), 0) == pack((1, 8, boot.nonce))


async def test_the_format_of_the_push_progress_is_unchanged(monkeypatch):
    monkeypatch.setattr(rebalance, "SAVE_INTERVAL", 0.0)
    rows = Rows()
    worker = Rebalance(env(None), 1, MapKeeper(MOVING), rows, None, lambda _: True)
    worker._epoch = 2
    worker._pushed(4, [1, 4095])
    await worker._save(now=True)
    assert rows == {rebalance.KEY: stored()["rebalance"]}
    assert worker._load(2) == {4: {1, 4095}}
    assert worker._load(5) == {}, "that was another transition"
    rows[rebalance.KEY] = pack((1, 2, ((4, b"short"),)))
    with pytest.raises(Corrupt, match="pushed partitions"):
        worker._load(2)
    rows[rebalance.KEY] = pack((2, "whatever a newer version keeps"))
    assert worker._load(2) == {}, "pushed again, which costs comparisons only"


@pytest.mark.parametrize("data", [b"", b"\x90", pack((1, 2)), pack((1, "7", b"")), b"\xff"])
def test_a_damaged_boot_number_is_named(data):
    with pytest.raises(Corrupt, match="the file `life` is unreadable"):
        _decode(data, "the file `life`")


def test_a_newer_format_is_named():
    with pytest.raises(Corrupt, match="format 2, but this program reads format 1"):
        _decode(pack((2, 7, b"n", "more")), "the file `life`")


@pytest.mark.parametrize("value", [(), (2,), (2, b"short"), ("2", bitmap([])), None])
def test_malformed_reports_are_refused(value):
    with pytest.raises(RemoteProtocolError):
        ChunkProgress.from_fields(value)
    with pytest.raises(RemoteProtocolError):
        MetadataProgress.from_fields(value)
