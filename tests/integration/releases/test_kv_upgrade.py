"""Keys and the sessions of users in a cluster that is upgraded from release 0.3 or 0.4."""

import json

import pytest

import dfs.blocking
from dfs.errors import InvalidArgument
from tests.support.clusters.mixedversions import ROOT, Versions


@pytest.mark.full
def test_the_format_of_keys_changes_only_after_the_last_node(released_with_sites, tmp_path):
    cluster = Versions(tmp_path)
    cluster.tree = released_with_sites
    credential = tmp_path / "alice.dfs"
    try:
        cluster.init().up()
        cluster.dfs("volume", "create", "v")
        cluster.dfs(
            "user", "add", "alice", "--grant", "v:rw", "--keys", "k", "--output", credential
        )
        with (
            dfs.blocking.connect(credential, timeout=60) as keys,
            dfs.blocking.open_volume(credential, "v", timeout=60) as volume,
        ):
            for node in cluster.nodes:
                cluster.tree = ROOT
                refused = cluster.dfs("kv", "upgrade", check=False)
                assert f"{node} runs an older release" in refused.stderr
                assert "older release" in cluster.dfs("kv", "create", "n/", check=False).stderr
                cluster.tree = released_with_sites
                cluster.exchange(node, ROOT)
                volume.write_bytes(node, b"written")
                with dfs.blocking.open_volume(credential, "v", timeout=60) as second:
                    assert second.read_bytes(node) == b"written"
                for key in (b"k1", b"k2", b"k3"):
                    keys.put(key, node.encode())
                    assert keys.get(key, level="all").values == (node.encode(),)
        assert "run `dfs cluster upgrade`" in cluster.dfs("kv", "create", "n/", check=False).stderr
        assert "uses format 4" in cluster.dfs("kv", "upgrade").stdout
        cluster.dfs("kv", "put", "k1", "new client")
        cluster.dfs("kv", "create", "n/", "--type", "counter")
        cluster.tree = released_with_sites
        cluster.dfs("kv", "put", "k1", "old client")
        assert cluster.dfs("kv", "get", "k1", "--level", "all").stdout == "old client"
        assert "upgrade this client" in cluster.dfs("kv", "put", "n/1", "v", check=False).stderr
    finally:
        cluster.destroy()


@pytest.mark.full
def test_counters_of_release_04_keep_their_values_in_format_3(released_with_keyspaces, tmp_path):
    cluster, export = Versions(tmp_path), tmp_path / "old.jsonl"
    cluster.tree = old = released_with_keyspaces

    def kv(tree, *args, **options):
        running, cluster.tree = cluster.tree, tree
        result = cluster.dfs("kv", *args, **options)
        cluster.tree = running
        return (result.stdout or result.stderr).strip()

    try:
        cluster.init().up()
        kv(old, "upgrade")
        kv(old, "create", "n/", "--type", "counter")
        kv(old, "create", "s/")
        kv(old, "increment", "n/saved", "--by", "-7", "--ttl", "1d")
        export.write_text(kv(old, "export", "n/"))
        with dfs.blocking.connect(cluster.dir / "cluster.json", timeout=60) as keys:
            names = [b"n/%d" % n for n in range(8)]  # Each node coordinates some of them.
            for rounds, node in enumerate(cluster.nodes, 1):
                assert "older release" in kv(ROOT, "upgrade", check=False)
                cluster.exchange(node, ROOT)
                cluster.tree = old
                keys.create_keyspace(node.encode(), "counter")
                for name in names:
                    keys.increment(name, 1000, level="all")
                    assert keys.get(name, level="all").value == b"%d000" % rounds
                    with pytest.raises(InvalidArgument, match=r"request.(id|ID)"):
                        keys.increment(name, request_id="early")
                    keys.increment(name + b"-gone", level="all")
                    keys.delete(name + b"-gone", level="all")
            cluster.tree = ROOT
            before = keys.get(b"n/0")
            assert kv(ROOT, "upgrade") == "the key-value store uses format 4"
            for _ in range(2):
                assert kv(ROOT, "increment", "n/0", "--by", "5", "--request-id", "a") == "3005"
            keys.delete(b"n/0", context=before.context)
            assert kv(old, "increment", "n/0") == "6"
            kv(old, "delete", "n/0")
            assert {e.key: e.value for e in keys.scan(b"n/")} == {
                b"n/saved": b"-7",
                **dict.fromkeys(names[1:], b"3000"),
            }
            keys.increment(b"n/saved", 100, ttl=60)
            kv(ROOT, "import", export)
            assert keys.get(b"n/saved").value == b"-7"
            for _ in range(2):
                keys.put(b"s/equal", b"v", context=b"")
            assert keys.get(b"s/equal").values == (b"v", b"v")
            export.write_text(kv(old, "export", "s/"))  # Its client merges equal values.
            assert "1 unchanged" in kv(old, "import", export)
    finally:
        cluster.destroy()


@pytest.mark.full
def test_ordered_keyspaces_need_new_nodes_and_serve_old_clients(released_with_keyspaces, tmp_path):
    cluster = Versions(tmp_path, nodes=4)

    def old(*args, **options):
        cluster.tree = released_with_keyspaces
        return cluster.dfs("kv", *args, **options)

    def new(*args, **options):
        cluster.tree = ROOT
        return cluster.dfs("kv", *args, **options)

    create = "create", "q/", "--type", "counter", "--separator", "/"
    cluster.tree = released_with_keyspaces
    try:
        cluster.init().up()
        old("create", "plain/", "--type", "lww")
        assert "older release" in new(*create, check=False).stderr
        for node in cluster.nodes:
            cluster.exchange(node, ROOT)
        assert "run `dfs cluster upgrade`" in new(*create, check=False).stderr
        new("upgrade")
        new(*create)
        for key in ("q/a/2", "q/a/1", "q/a/3"):
            old("increment", key)
        old("put", "plain/k", "v")
        old("set", "q/", "--quota", "1M")
        assert old("scan", "--keys").stdout.split() == ["plain/k", "q/a/1", "q/a/2", "q/a/3"]
        assert old("scan", "q/a/", "--keys").stdout.split() == ["q/a/1", "q/a/2", "q/a/3"]
        listed = json.loads(new("list", "--json").stdout)
        assert [(k["separator"], k["quota"]) for k in listed] == [(None, None), ("/", 1 << 20)]
        assert new("where", "q/a/1").stdout == new("where", "--hex", b"q/a/\xff".hex()).stdout
        last = new("scan", "--hex", "--end", b"q/a/3".hex(), b"q/a/".hex(), "--reverse", "--keys")
        assert last.stdout.split() == [b"q/a/2".hex(), b"q/a/1".hex()]
        with dfs.blocking.connect(cluster.dir / "cluster.json", timeout=60) as keys:
            found = keys.scan(b"q/a/", start=b"q/a/2", limit=1, level="all")
            assert [(entry.key, entry.value) for entry in found] == [(b"q/a/2", b"1")]
        old("drop", "q/", "--yes")
        assert [k["prefix"] for k in json.loads(old("list", "--json").stdout)] == ["plain/"]
    finally:
        cluster.destroy()
