"""A cluster of the released version is upgraded and given credentials while a client writes."""

import shutil
import time
from pathlib import Path

import pytest

from tests.mount.differential import content
from tests.support.clusters.netcluster import NetCluster
from tests.support.workloads.syncedwriter import Writer

pytestmark = [pytest.mark.mount, pytest.mark.full]


def status(net):
    return net.dfs("cluster", "status").stdout


def test_an_old_cluster_is_secured_while_it_is_used(released, tmp_path):
    old = NetCluster(tmp_path, 3)
    old.tree = released
    with old as net:
        programs = Path(f"/proc/{net.pid('node1', 'metadata')}/environ").read_bytes()
        assert f"PYTHONPATH={released}".encode() in programs.split(b"\0")
        net.dfs("cluster", "bootstrap")
        net.dfs("volume", "create", "v")
        net.beside = "node2"
        where = net.mount("v", tmp_path / "m")
        writer = Writer(where)
        writer.start()
        try:
            net.beside = "node1"
            for node in net.nodes:
                net.exchange(node, None)
            assert status(net).count("authentication is off") == 6
            net.dfs("cluster", "secure")
            before = len(writer.written)
            net.dfs("cluster", "secure")  # harmless to repeat
            message = net.refused("cluster", "secure", "--finish")
            assert "still connected without a credential: " in message
            assert "10.99.0.2" in message
            time.sleep(1)
        finally:
            writer.over = True
            writer.join()
        assert writer.errors == [], net.logs(60)
        assert len(writer.written) > before > 10

        net.umount(where)
        net.mount("v", where)
        assert "authentication is off" in status(net)
        net.dfs("cluster", "secure", "--finish")
        assert "authentication is off" not in status(net)
        assert all(content(path) == data for path, data in writer.written.items())
        (where / "after").write_bytes(b"x" * 20_000)
        net.umount(where)
        net.dfs("fsck", "v")

        elsewhere = tmp_path / "elsewhere"
        elsewhere.mkdir()
        shutil.copy(net.dir / "cluster.json", elsewhere)
        message = net.refused("--cluster", elsewhere / "cluster.json", "volume", "list")
        assert "need a credential" in message
        assert not (net.dir / "authority.pem").exists()
        net.dfs("user", "add", "bob", "--grant", "v:ro", "--output", tmp_path / "bob.dfs")
        assert "after" in net.dfs("--cluster", tmp_path / "bob.dfs", "ls", "v:/").stdout
