"""Two of three machines are lost: the documented commands get everything back from the third."""

import base64
import random
import subprocess
import sys

from tests.support.clusters.localcluster import LocalCluster
from tests.support.clusters.replicas import complete_replicas

DATA = random.Random(1).randbytes(300_000)
WAIT = 120  # seconds


def test_a_cluster_is_recovered_from_one_node_and_grows_back(tmp_path):
    c = LocalCluster(tmp_path)
    (tmp_path / "f").write_bytes(DATA)
    (tmp_path / "key").write_bytes(base64.b64encode(random.Random(2).randbytes(32)))
    with_key = {"DFS_KEY_FILE": str(tmp_path / "key")}
    try:
        c.init().up()
        c.dfs("volume", "create", "--encrypt", "v", variables=with_key)
        c.dfs("put", tmp_path / "f", "v:/f", variables=with_key)
        c.dfs("snapshot", "create", "v", "s")
        c.dfs("user", "add", "alice", "--grant", "v:ro", cwd=tmp_path)
        c.dfs("kv", "put", "colour", "blue", "--level", "all")
        assert "has not lost its majority" in c.refused("cluster", "recover", "--yes", "node1")

        complete_replicas(c, "v")
        c.kill("node3")  # from here on, node1 takes part in every write
        c.dfs("put", tmp_path / "f", "v:/last", variables=with_key)
        c.kill("node2", ["metadata"])
        assert "node2 chunkserver still answers" in c.refused("cluster", "recover", "node1")
        c.kill("node2", ["chunkserver"])

        report = c.dfs("cluster", "recover", "node1", check=False)
        assert report.returncode == 1
        assert "What may be lost" in report.stdout
        assert "node2 chunkserver, node2 metadata, node3 chunkserver" in report.stdout
        assert c.map().epoch == 1

        data = c.dir / "node1" / "metadata"
        c.dfs("cluster", "recover", "--data", data, "--yes", "node1")
        assert "already" in c.dfs("cluster", "recover", "--yes", "node1").stdout
        assert c.dfs("cat", "--at", "s", "v:/f", variables=with_key, text=False).stdout == DATA
        assert c.status()["copies"] == 1

        for returned in [start(c, node) for node in ("node2", "node3")]:
            assert "was removed from the cluster" in returned.communicate(timeout=WAIT)[1]
            assert returned.returncode == 1

        c.apply("add", "node4", "node5", wait=WAIT)
        assert c.status()["copies"] == 3
        complete_replicas(c, "v")
        c.dfs("fsck", "--all-copies", "v", variables=with_key)
        c.kill("node1")
        assert c.dfs("cat", "v:/last", variables=with_key, text=False).stdout == DATA
        assert c.dfs("kv", "get", "colour").stdout == "blue"
        assert "alice" in c.dfs("user", "list").stdout
    finally:
        c.destroy()


def start(c, node):
    """The metadata daemon of an excluded node, started by hand on the map that it had."""
    command = [sys.executable, "-m", "dfs.launch", "-m", "metadata"]
    command += ["--data", c.dir / node / "metadata"]
    daemon = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    (c.dir / "run" / f"{node}-metadata.pid").write_text(str(daemon.pid))  # for `destroy`
    return daemon
