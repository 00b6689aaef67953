"""A command that ends a mount succeeds only if the mount has confirmed its last commit."""

import contextlib
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfs.admin.mounting import unmount as unmounting
from dfs.admin.processes import stop_nodes
from dfs.errors import DfsError
from dfs.mounts.serving import servers_of
from dfs.system.progress import with_descendants
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]


def mount_with_an_uncommitted_file(cluster, where, *options):
    """Close a file in a mount whose metadata daemons are dead, and return the mount's process."""
    cluster.dfs("volume", "create", "v")
    cluster.mount("v", where, *options)
    log = cluster.dir / "log" / "mount-v.log"
    for i in range(12):
        (where / f"work{i}").write_text("work")
    wait_until(lambda: "acquired the write lease" in log.read_text(), what="the lease")
    subprocess.run(["sync", where], check=True)
    for node in cluster.nodes:
        cluster.kill(node, ["metadata"])
    (where / "last").write_text("closed")
    return int((cluster.dir / "run" / "mount-v.pid").read_text()), log


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("options", [("--no-survive",), ("--survive",)], ids=["plain", "survive"])
def test_an_unmount_fails_if_the_processes_die_before_the_last_commit(
    cluster, tmp_path, options, force
):
    where = tmp_path / "one"
    pid, log = mount_with_an_uncommitted_file(cluster, where, *options)
    processes = with_descendants([pid])
    assert bool(servers_of(pid)) == ("--survive" in options)
    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(unmounting.unmount, where, force=force)
        wait_until(
            lambda: ": unmounting" in log.read_text() or not mounts_at(where),
            what="the start of the unmount",
        )
        for process in processes:
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)
        with pytest.raises(DfsError, match="died before"):
            command.result()


def test_stopping_a_cluster_fails_if_a_mount_in_use_loses_writes(cluster, tmp_path, monkeypatch):
    where = tmp_path / "one"
    mount_with_an_uncommitted_file(cluster, where)
    monkeypatch.setattr(unmounting, "TIMEOUT", 1.0)
    in_use = os.open(where, os.O_PATH)
    with pytest.raises(DfsError, match=r"nodes are stopped.* last writes"):
        stop_nodes(cluster.dir, ())
    os.close(in_use)
    assert not mounts_at(where)
    assert not list((cluster.dir / "run").glob("*-chunkserver.pid"))
