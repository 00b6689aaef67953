"""A policy of a local cluster runs without a further command, and keeps its settings."""

import pytest
from pyrage import x25519

from dfs.admin.backups.timers.background import BackgroundTimer
from tests.support.clusters.localcluster import LocalCluster
from tests.support.waiting import wait_until


@pytest.mark.full
def test_a_new_policy_runs_by_itself_also_after_a_restart(tmp_path):
    cluster = LocalCluster(tmp_path, nodes=1).init()
    del cluster.env["DFS_BACKUP_TIMER"]
    timer = BackgroundTimer(cluster.dir, cluster.dir / "cluster.json")
    key = str(x25519.Identity.generate().to_public())

    def wait_for_backups(name):
        wait_until(lambda: f"{name}: made and verified" in timer.process.log.read_text(), 120)

    try:
        cluster.up().dfs("volume", "create", "v")
        add = "backup", "add", "v", "--to", tmp_path, "--encrypt-to", key, "--keep", 99
        cluster.dfs(*add, "--every", "1s", "--grace", "1h")
        wait_for_backups("v")
        cluster.down()
        assert timer.process.pid() is None
        timer.process.log.unlink()
        cluster.up()
        wait_for_backups("v")

        change = "backup", "add", "v", "--every", "12h", "--grace", "default", "--replace"
        wait_until(lambda: not cluster.dfs(*change, check=False).returncode, 120)  # A run locks it.
        wait_until(lambda: not cluster.dfs("backup", "run", "--now", check=False).returncode, 120)
        assert key in cluster.refused("backup", "restore", "v", "copy", "--from", tmp_path)
        assert "12h 99" in " ".join(cluster.dfs("backup", "list").stdout.split())
        cluster.dfs("backup", "remove", "v")
        assert (timer.process.pid(), timer.variables.exists()) == (None, False)
    finally:
        cluster.down()
