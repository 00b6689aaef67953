"""A cluster gets a new certificate authority, and keeps its data."""

import shutil
import signal

import pytest

from tests.support.clusters.netcluster import NetCluster

pytestmark = [pytest.mark.mount, pytest.mark.full]


def test_a_lost_or_stolen_certificate_authority_is_replaced(tmp_path):
    with NetCluster(tmp_path, 3, secure=True) as net:
        net.dfs("cluster", "bootstrap")
        net.dfs("volume", "create", "v")
        (tmp_path / "f").write_bytes(b"kept")
        net.dfs("put", tmp_path / "f", "v:/f")
        net.dfs("cluster", "credential", "rotate")
        shutil.copy(net.dir / "cluster.json", tmp_path)
        shutil.copy(net.dir / "credential.pem", tmp_path)
        for node in net.nodes:
            net.kill(node, net.running(node), signal.SIGTERM)
        for process in net.processes:
            process.wait(60)
        for file in (*net.dir.rglob("credential.pem"), *net.dir.rglob("authority.pem")):
            file.unlink()
        net.up(*net.nodes)
        net.dfs("cluster", "secure")
        net.dfs("cluster", "secure", "--finish")
        assert net.dfs("cat", "v:/f").stdout == "kept"
        message = net.refused("--cluster", tmp_path / "cluster.json", "volume", "list")
        assert "different clusters" in message
        net.dfs("cluster", "credential", "rotate")
        net.dfs("user", "add", "bob", "--grant", "v:ro", "--output", tmp_path / "bob.dfs")
        assert net.dfs("--cluster", tmp_path / "bob.dfs", "cat", "v:/f").stdout == "kept"
