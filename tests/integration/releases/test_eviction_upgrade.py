"""Eviction and lock listing beside mounts and nodes of release 0.3."""

import contextlib
import fcntl
import json
import os

import pytest

from tests.support.clusters.mixedversions import ROOT, Versions

pytestmark = [pytest.mark.mount, pytest.mark.slow]


@pytest.fixture
def cluster(released_with_sites, tmp_path):
    versions = Versions(tmp_path)
    try:
        yield versions.upgraded_from(released_with_sites)
    finally:
        versions.destroy()


def test_an_old_mount_stays_out_and_old_nodes_read_the_entries(
    cluster, released_with_sites, tmp_path
):
    cluster.dfs("volume", "create", "v")
    cluster.tree = released_with_sites
    old, bystander = cluster.mount("v", tmp_path / "old"), cluster.mount("v", tmp_path / "other")
    cluster.tree = ROOT
    fd = os.open(old / "data", os.O_CREAT | os.O_RDWR)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        os.write(fd, b"synced")
        os.fsync(fd)
        clients = json.loads(cluster.dfs("client", "list", "--json").stdout)
        (victim,) = [each["id"] for each in clients if each["program"] == f"mount {old}"]
        assert victim in cluster.dfs("locks", "v").stdout  # as a holder, or as not reported
        cluster.dfs("client", "evict", victim)
        with pytest.raises(OSError, match=r"Permission denied|Input/output"):
            (old / "late").write_text("refused")
    finally:
        with contextlib.suppress(OSError):  # The lock was lost.
            os.close(fd)
    assert victim not in cluster.dfs("client", "list", "v").stdout
    assert "has evicted this client" in (cluster.dir / "log" / "mount-v.log").read_text()
    assert (bystander / "data").read_bytes() == b"synced"
    cluster.dfs("umount", "--force", old, check=False)

    for node in cluster.nodes:
        cluster.exchange(node, released_with_sites)
    (bystander / "downgraded").write_text("works")
    cluster.tree = ROOT
    for command in (("client", "list"), ("locks", "v"), ("node", "log-level", "debug")):
        refused = cluster.dfs(*command, check=False)
        assert (refused.returncode, "before 0.4" in refused.stderr) == (1, True), refused.stderr
