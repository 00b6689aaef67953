"""Keys and the sessions of users in a cluster that is upgraded from release 0.3."""

import pytest

import dfs.blocking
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
        assert "run `dfs kv upgrade`" in cluster.dfs("kv", "create", "n/", check=False).stderr
        assert "uses format 2" in cluster.dfs("kv", "upgrade").stdout
        cluster.dfs("kv", "put", "k1", "new client")
        cluster.dfs("kv", "create", "n/", "--type", "counter")
        cluster.tree = released_with_sites
        cluster.dfs("kv", "put", "k1", "old client")
        assert cluster.dfs("kv", "get", "k1", "--level", "all").stdout == "old client"
        assert "upgrade this client" in cluster.dfs("kv", "put", "n/1", "v", check=False).stderr
    finally:
        cluster.destroy()
