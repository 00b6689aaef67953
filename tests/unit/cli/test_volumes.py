"""Volumes on the command line: the list, and refused writes to a full cluster."""

import errno
from types import SimpleNamespace

import pytest
import trio

from dfs.cli.common.lookup import prefix_errors
from dfs.cli.volumes.volume_cmd import _owner
from dfs.cli.volumes.volumelist import entry_as_dict, table, usage_as_dict
from dfs.client.capacity import MIN_FREE_BYTES, watching
from dfs.client.posix.attributes import fs_error
from dfs.client.registry import VolumeInfo
from dfs.client.volumes.usage import VolumeUsage
from dfs.errors import DiskFull, FsError
from tests.unit.client.fake_capacity import Map, Nodes, cluster_of


def entry(name, state="created"):
    return VolumeInfo(name, bytes(16), state, {"n": 3, "created": 10**18})


def test_the_list_shows_usage_and_quota():
    lines = table(
        [
            (
                entry("limited"),
                VolumeUsage(bytes=1536, inodes=12, quota_bytes=10 << 30, quota_inodes=1000),
            ),
            (entry("free"), VolumeUsage(bytes=0, inodes=1, quota_bytes=0, quota_inodes=0)),
            (entry("silent-one"), None),
            (entry("gone", "deleting"), None),
        ]
    )
    rows = [line.replace(" KiB", "KiB").replace(" GiB", "GiB").split() for line in lines]
    assert rows[0] == ["name", "copies", "size", "quota", "inodes", "quota", "made"]
    assert rows[1][:6] == ["limited", "3", "1.5KiB", "10.0GiB", "12", "1000"]
    assert rows[2][:7] == ["free", "3", "0", "B", "-", "1", "-"]
    assert rows[3][:6] == ["silent-one", "3", "?", "?", "?", "?"]
    assert lines[4].endswith("  (deleting)")
    header, limited, _free, silent, *_ = lines
    right_edge = header.index("size") + len("size")
    assert limited.index("KiB") + len("KiB") == right_edge
    assert silent.index("?") + len("?") == right_edge


def test_the_list_shows_the_claim_for_which_a_volume_was_created():
    """A claim is a PersistentVolumeClaim of Kubernetes, as namespace/name."""
    record = {"name": "pvc-1", "claim": "shop/data"}
    records = {
        "pvc-1": record,
        "shop.data": record | {"links": {"site": "seoul"}},
        "old-clone": record,
        "pvc-2": {"name": "pvc-2", "claim": ""},
    }
    volumes = [VolumeInfo(k, bytes(16), "created", {"n": 3, "csi": v}) for k, v in records.items()]
    volumes.append(entry("photos"))
    claims = ["shop/data", "shop/data", None, None, None]
    assert [entry_as_dict(volume)["claim"] for volume in volumes] == claims
    head, *rows = table([(volume, None) for volume in volumes])
    column = slice(head.index("claim"), head.index("made"))
    assert [row[column].rstrip() for row in rows] == [claim or "-" for claim in claims]


def test_usage_in_json_always_has_the_same_fields():
    assert usage_as_dict(VolumeUsage(bytes=5, inodes=2, quota_bytes=10, quota_inodes=0)) == {
        "bytes": 5, "inodes": 2, "quota_bytes": 10, "quota_files": None
    }  # fmt: skip
    assert set(usage_as_dict(None).values()) == {None}
    assert (
        usage_as_dict(None).keys()
        == usage_as_dict(VolumeUsage(bytes=0, inodes=0, quota_bytes=0, quota_inodes=0)).keys()
    )


class Refusing:
    """The part of a `FileSystem` that is notified of full disks."""

    session = SimpleNamespace(volume=b"v" * 16)

    def __init__(self):
        self.notified = []

    def refuse(self, *why, coming=False):
        self.notified.append(why)


async def test_a_capacity_watch_reports_full_disks_from_its_start():
    nodes, fs = Nodes(), Refusing()
    for server in ("c1", "c2"):
        nodes.status[server]["disk_room"] = MIN_FREE_BYTES - 1
    async with watching(cluster_of(nodes, [Map(epoch=2)])) as watch:
        await watch.tell_now(fs.session.volume, fs.refuse)
        ((why_no_changes, why_no_data),) = fs.notified
        assert why_no_changes == ""
        assert "1 of 3 chunkservers have free space, but 2 must" in why_no_data
        nodes.status["c2"]["disk_room"] = MIN_FREE_BYTES
        await trio.sleep(60)
        assert fs.notified[1:] == [("", "")]


async def test_a_capacity_watch_skips_unresponsive_servers_and_propagates_errors_of_its_body():
    class Silent(Nodes):
        async def call(self, *_args, timeout, **_):
            await trio.sleep(timeout)
            raise AssertionError("nobody waits that long")

    async def block():
        began = trio.current_time()
        async with watching(cluster_of(Silent(), [Map(epoch=2)])) as watch:
            await watch.tell_now(b"", Refusing().refuse)
            assert trio.current_time() - began <= 0.6
            raise FsError("of the block", errno.EIO)

    with pytest.raises(FsError, match="of the block"):
        await block()


def write_back_error():
    error = FsError("write-back of inode 1: chunk 2: not written", errno.ENOSPC)
    error.__cause__ = DiskFull("chunk 2: not written")
    return error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (fs_error(errno.ENOSPC, "any other reason"), "v:/x: no space left: any other reason"),
        (
            write_back_error(),
            "v:/x: no space left: too few chunkservers have free space for a replica; delete",
        ),
        (
            fs_error(errno.ENOSPC, "1 of 3 x have room; add capacity (`dfs cluster status`)"),
            "v:/x: no space left: 1 of 3 x have room; add capacity (`dfs cluster status`)",
        ),
        (
            FsError(
                "no space left: 3 of 3; make room (`dfs cluster status`), then it goes on",
                errno.ENOSPC,
            ),
            "v:/x: no space left: 3 of 3; make room (`dfs cluster status`), then it goes on",
        ),
    ],
)
def test_lack_of_space_is_reported_once_with_its_cause(error, expected):
    with pytest.raises(FsError) as raised, prefix_errors("v:/x"):
        raise error
    assert str(raised.value).startswith(expected)
    assert str(raised.value).count("pace left") == 1
    assert raised.value.errno == errno.ENOSPC


@pytest.mark.parametrize(
    ("name", "owner"), [("alice", (1001, 100)), ("dfs", (0, 0)), (None, (0, 0))]
)
def test_a_volume_belongs_to_its_creator_unless_that_is_not_a_personal_account(
    monkeypatch, name, owner
):
    def account(uid):
        assert uid == 1001
        if name is None:
            raise KeyError
        return SimpleNamespace(pw_name=name)

    monkeypatch.setattr("os.geteuid", lambda: 1001)
    monkeypatch.setattr("os.getegid", lambda: 100)
    monkeypatch.setattr("pwd.getpwuid", account)
    assert _owner() == owner
