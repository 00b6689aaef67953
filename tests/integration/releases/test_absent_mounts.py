"""Mounts lose their sessions, and a daemon of release 0.5 leads before they return."""

import contextlib
import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfs.mounts.serving import fence_at, servers_of
from tests.support.clusters.localcluster import mount_process
from tests.support.clusters.mixedversions import ROOT, Versions
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]


def is_free(path):
    return subprocess.run(["flock", "--nonblock", path, "true"], check=False).returncode == 0


def mount_with_lease(cluster, where, *options):
    """Mount a new volume, and return the ID of its first process."""
    volume = where.name
    cluster.dfs("volume", "create", volume)
    cluster.mount(volume, where, *options)
    log = cluster.dir / "log" / f"mount-{volume}.log"

    def has_lease():
        (where / "file").write_text("synced")
        return "acquired the write lease" in log.read_text()

    wait_until(has_lease, what="the lease")
    subprocess.run(["sync", where / "file", where], check=True)
    return int((cluster.dir / "run" / f"mount-{volume}.pid").read_text())


def hold_lock(stack, path):
    command = ["flock", path, "sh", "-c", "echo; cat"]
    holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    stack.enter_context(holder).stdout.readline()


def test_only_a_rival_under_an_older_leader_fences_an_absent_mount(released_with_fences, tmp_path):
    places = [tmp_path / name for name in ("innocent", "contested", "database")]
    innocent, contested, database = places
    cluster = Versions(tmp_path, nodes=1)

    def read_all():
        with ThreadPoolExecutor() as pool:
            return [*pool.map(lambda at: cluster.dfs("cat", f"{at.name}:/file").stdout, places)]

    with contextlib.ExitStack() as stack:
        stack.callback(cluster.destroy)
        cluster.upgraded_from(released_with_fences)
        (node,) = cluster.nodes
        holders = [
            mount_process(mount_with_lease(cluster, where)) for where in (innocent, contested)
        ]
        supervisor = mount_with_lease(cluster, database, "--exclusive", "--survive", "--hard")
        (server,) = servers_of(supervisor)
        for where in (innocent, contested):
            hold_lock(stack, where / "file")
        with contextlib.ExitStack() as pause:
            for pid in holders:
                os.kill(pid, signal.SIGSTOP)
                pause.callback(os.kill, pid, signal.SIGCONT)
            cluster.kill(node, ["metadata"])
            (database / "file").write_text("unsynced")
            os.kill(server, signal.SIGSTOP)
            pause.callback(os.kill, server, signal.SIGKILL)
            cluster.up()
            assert read_all() == ["synced"] * 3
            cluster.exchange(node, released_with_fences)
            assert read_all() == ["synced"] * 3
            assert is_free(cluster.mount("contested", tmp_path / "rival") / "file")
            cluster.exchange(node, ROOT)
        wait_until(lambda: fence_at(contested), what="the fence")
        (innocent / "file").write_text("returned")
        assert (database / "file").read_text() == "unsynced"
        assert read_all() == ["returned", "synced", "unsynced"]
        assert not is_free(cluster.mount("innocent", tmp_path / "late") / "file")
