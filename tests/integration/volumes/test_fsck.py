"""`dfs fsck --repair` repairs every kind of damage in one run, and touches nothing else."""

import json
import os
import random

import pytest

from dfs.chunks.header import BLOCK
from dfs.client.registry import open_volume_by_name
from dfs.client.session.session import open_session
from dfs.volume import items
from dfs.volume.items import REG, Inode
from tests.integration.cluster.corruption import flip_a_byte
from tests.support.clusters.localcluster import LocalCluster
from tests.support.clusters.replicas import complete_replicas

MIB = 1 << 20


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    c = LocalCluster(tmp_path_factory.mktemp("fsck"))
    try:
        yield c.init().up()
    finally:
        c.destroy()


def change(cluster, volume, work):
    """Damage a volume: `work(txn, salt)` writes invalid metadata."""

    async def main(connected):
        info = await open_volume_by_name(connected, volume)
        async with open_session(connected, info.volume_id) as session:
            await session.transact(lambda txn: work(txn, session.params["salt"]))

    cluster.ask(main)


def patch(txn, ino, **fields):
    inode = Inode.decode(txn.get(items.inode_key(ino)))
    for name, value in fields.items():
        setattr(inode, name, value)
    txn.put(items.inode_key(ino), inode.encode())


def fsck(cluster, volume, *options):
    """(exit status, the report)."""
    done = cluster.dfs("fsck", "--json", *options, volume, check=False)
    return done.returncode, json.loads(done.stdout)


def tree(where):
    found = {}
    for path, directories, files in os.walk(where):
        for name in directories + files:
            p = os.path.join(path, name)
            s = os.lstat(p)
            content = None
            if os.path.islink(p):
                content = os.readlink(p)
            elif name in files:
                with open(p, "rb") as f:
                    content = f.read()
            found[os.path.relpath(p, where)] = (
                s.st_mode,
                s.st_nlink,
                s.st_mtime_ns,
                s.st_ino,
                content,
            )
    return found


@pytest.mark.mount
def test_damage_of_names_and_counts_is_repaired_and_the_rest_untouched(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    m = cluster.mount("v", tmp_path / "m")
    rnd = random.Random(1)
    (m / "d" / "e").mkdir(parents=True)
    (m / "other").mkdir()
    for name in ("a", "d/b", "d/e/c", "other/x", "other/y"):
        (m / name).write_bytes(rnd.randbytes(100_000))
    os.link(m / "a", m / "d" / "again")
    os.symlink("a", m / "l")
    before = tree(m)
    ino = {name: before[name][3] for name in before}
    cluster.umount(m)

    def damage(txn, salt):
        patch(txn, ino["a"], nlink=1)  # a wrong link count
        patch(txn, ino["d/e"], parent=1)  # a wrong parent
        patch(txn, ino["d"], nlink=9, size=17)
        key = items.entry_key(1, items.name_hash(salt, b"ghost"))  # a dangling name
        txn.put(key, items.encode_entries(((b"ghost", 0x123456, REG),)))
        inode = Inode(REG, 0o644, nlink=0, parent=1, size=5)  # an orphan of a dead client
        txn.put(items.inode_key(0x777), inode.encode())
        txn.put(items.orphan_key(0x777), items.ORPHAN_VALUE)
        txn.delete(items.entry_key(ino["other"], items.name_hash(salt, b"x")))  # a lost name
        txn.put(items.USAGE_KEY, items.encode_usage(12, 34))

    change(cluster, "v", damage)
    status, report = fsck(cluster, "v")
    assert status == 4
    assert {p["invariant"] for p in report["problems"]} == {"V1", "V2"}
    assert report["repaired"] == []
    status, report = fsck(cluster, "v", "--repair")
    assert status == 1, report
    assert report["problems"] == []
    repairs = "\n".join(r["text"] for r in report["repaired"])
    for text in (
        "(/a): corrected nlink 1 to 2",
        "(/d/e): corrected its parent",
        "dropped the name b'ghost', which led to no inode",
        "finished the removal of a deleted file",
        f"named it #{ino['other/x']:x} in lost+found",
        "it said 12 bytes in 34",
    ):
        assert text in repairs, repairs

    cluster.mount("v", m)
    after = tree(m)
    found = f"lost+found/#{ino['other/x']:x}"
    assert after.pop(found) == before.pop("other/x")
    del after["lost+found"]
    assert after == before
    status = cluster.dfs("fsck", "--repair", "v", check=False)  # not while it is mounted
    assert status.returncode == 8
    assert "volume v cannot be opened exclusively" in status.stderr
    assert str(m) in status.stderr
    assert len(status.stderr.splitlines()) == 1
    assert fsck(cluster, "v")[0] == 0  # a check without repair works while it is mounted
    cluster.umount(m)
    cluster.mounts.remove(m)


@pytest.mark.full
def test_replicas_are_restored_and_lost_data_is_reported(cluster, tmp_path):
    cluster.dfs("volume", "create", "w")
    data = random.Random(2).randbytes(6 * MIB)
    (tmp_path / "in").write_bytes(data)
    cluster.dfs("put", tmp_path / "in", "w:/kept")

    def spoil(*nodes):
        """Flip a byte at the end of the last chunk, in every copy that the nodes have."""
        for node in nodes:
            for path in (cluster.dir / node / "chunks").rglob("*.seg"):
                content = path.read_bytes()
                at = content.find(data[-64:])
                while at >= 0:
                    flip_a_byte(path, at)
                    at = content.find(data[-64:], at + 1)

    spoil("node2")
    status, report = fsck(cluster, "w", "--repair")
    assert status == 1, report
    assert [r["invariant"] for r in report["repaired"]] == ["C1"]
    assert "3 good replicas again; it had 2" in report["repaired"][0]["text"]

    spoil("node1", "node2", "node3")
    status, report = fsck(cluster, "w", "--repair")
    assert status == 4
    (loss,) = report["lost"]
    assert (loss["path"], loss["offset"], loss["length"]) == ("/kept", 6 * MIB - BLOCK, BLOCK)
    assert "no chunkserver has a good replica" in loss["why"]
    assert "backup" in loss["advice"]
    shown = cluster.dfs("fsck", "w", check=False)
    assert shown.returncode == 4
    assert (
        "lost: /kept, bytes 6225920 to 6291455: no chunkserver has a good replica" in shown.stdout
    )
    for names in ((), ("w",)):
        found = cluster.dfs("fsck", "--lost", *names, check=False)
        assert (found.returncode, found.stdout.splitlines()) == (4, [
            "w:/kept: 64.0 KiB lost in 1 place; restore it from a backup, or write it again"
        ])  # fmt: skip
    assert cluster.dfs("get", "w:/kept", tmp_path / "out", check=False).returncode == 1
    cluster.dfs("put", "--force", tmp_path / "in", "w:/kept")  # as the report advises
    complete_replicas(cluster, "w")
    assert fsck(cluster, "w", "--all-copies")[0] == 0
    assert cluster.dfs("fsck", "--lost").stdout == "nothing is lost\n"
    assert cluster.dfs("fsck", "--lost", "nothere", check=False).returncode == 8
    assert cluster.dfs("fsck", "--lost", "--repair", "w", check=False).returncode == 2
    assert cluster.dfs("fsck", check=False).returncode == 2
    cluster.dfs("get", "w:/kept", tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == data


def test_where_shows_the_servers_of_a_file_in_a_snapshot(cluster, tmp_path):
    (tmp_path / "file").write_bytes(random.Random(1).randbytes(200_000))
    cluster.dfs("volume", "create", "located")
    cluster.dfs("put", tmp_path / "file", "located:/file")
    cluster.dfs("snapshot", "create", "located", "old")
    assert "located:/file: 195 KiB" in cluster.dfs("where", "located:/f*").stdout
    cluster.dfs("rm", "located:/file")
    assert cluster.dfs("where", "located:/file", check=False).returncode == 1
    (found,) = json.loads(cluster.dfs("where", "--json", "--at", "old", "located:/file").stdout)
    assert [copy["node"] for copy in found["ranges"][0]["copies"]] == ["node1", "node2", "node3"]
