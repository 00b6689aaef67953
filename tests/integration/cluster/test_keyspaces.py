"""Keyspaces on real processes: the commands, the grants of users, and a quota beside a volume."""

import json

import pytest

import dfs.blocking
from dfs.errors import ConditionFailed, Forbidden, QuotaExceeded
from tests.support.waiting import wait_until


def nodes_with_usage(cluster):
    """A node enforces no quota until it has an estimate of the keyspace's usage."""
    statuses = cluster.node_status().values()
    return sum(any("bytes" in row for row in each.get("keyspaces", ())) for each in statuses)


def test_a_user_at_the_quota_leaves_volumes_writable(shared_cluster, tmp_path):
    run, credential = shared_cluster.dfs, tmp_path / "alice.dfs"
    run("kv", "create", "cache/", "--type", "lww", "--quota", "1M")
    run("volume", "create", "v")
    run("user", "add", "alice", "--keys", "cache/", "--grant", "v:rw", "--output", credential)
    with dfs.blocking.connect(credential) as keys:
        wait_until(lambda: nodes_with_usage(shared_cluster) == 3, 120, "all nodes know the usage")

        def fill():
            for number in range(100):
                keys.put(b"cache/%d" % number, bytes(100_000), level="all")

        with pytest.raises(QuotaExceeded):
            fill()
        assert 10 <= len([*keys.scan(b"cache/")]) <= 20
        with dfs.blocking.open_volume(credential, "v") as volume:
            volume.write_bytes("file", bytes(2 << 20))
        assert "KEYSPACE_FULL" in run("health", check=False).stdout
        assert keys.delete_prefix(b"cache/") >= 10
    (listed,) = (k for k in json.loads(run("kv", "list", "--json").stdout) if k["type"] == "lww")
    assert (listed["prefix"], listed["quota"]) == ("cache/", 1 << 20)


@pytest.mark.full
def test_a_user_gets_only_the_granted_keys_and_keyspaces(shared_cluster, tmp_path):
    run, credential = shared_cluster.dfs, tmp_path / "bob.dfs"
    with dfs.blocking.connect(shared_cluster.dir / "cluster.json") as keys:
        keys.create_keyspace(b"app/stock/", "counter")
        keys.create_keyspace(b"secret/", "set")
        volume = keys.create_keyspace(b"locks/", "strict").volume
        keys.increment(b"app/stock/apples", 3)
    run("user", "add", "bob", "--read-keys", "app/", "--keys", "locks/", "--output", credential)
    with dfs.blocking.connect(credential) as keys:
        assert [status.keyspace.prefix for status in keys.keyspaces()] == [b"app/stock/", b"locks/"]
        assert [entry.values for entry in keys.scan(b"app/")] == [(b"3",)]
        for call, why in (
            (lambda: keys.increment(b"app/stock/apples"), "read-only"),
            (lambda: keys.delete(b"app/stock/apples"), "read-only"),
            (lambda: keys.get(b"secret/k"), "covers only"),
            (lambda: keys.create_keyspace(b"locks/own/"), "operator"),
            (lambda: keys.get(b"locks/k"), f"{volume}:rw"),
        ):
            with pytest.raises(Forbidden, match=why):
                call()
    run("user", "grant", "bob", f"{volume}:rw")
    with dfs.blocking.connect(credential) as keys:
        keys.put(b"locks/k", b"bob", if_absent=True)
        with pytest.raises(ConditionFailed):
            keys.put(b"locks/k", b"bob", if_absent=True)
    assert run("kv", "put", "locks/k", "root", "--if-absent", check=False).returncode == 3
    assert run("fsck", volume).returncode == 0
