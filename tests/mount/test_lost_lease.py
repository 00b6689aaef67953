"""Closed files of a mount that loses its write lease or its process."""

import os
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from dfs.admin.mount_outcome import open_outcomes
from dfs.admin.mounts import servers_of
from dfs.admin.unmount import unmount
from dfs.errors import DfsError
from tests.support.clusters.localcluster import wait_gone
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]


def mount_with_lease(cluster, where, volume, *options):
    """Mount a new volume; returns the ID of the process and the path of its log."""
    cluster.dfs("volume", "create", volume)
    cluster.mount(volume, where, *options)
    log = cluster.dir / "log" / f"mount-{volume}.log"
    for i in range(12):
        (where / f"work{i}").write_text("work")
    wait_until(lambda: "acquired the write lease" in log.read_text(), what="the lease")
    return int((cluster.dir / "run" / f"mount-{volume}.pid").read_text()), log


def test_a_paused_mount_keeps_its_files_and_reports_a_conflict_after_a_restart(cluster, tmp_path):
    one = tmp_path / "one"
    supervisor, log = mount_with_lease(cluster, one, "v", "--survive")
    (server,) = servers_of(supervisor)
    subprocess.run(["sync", one], check=True)
    for node in ("node1", "node2", "node3"):  # Nothing can be committed before the pause.
        cluster.kill(node, ["metadata"])
    for name in ("alone", "both"):
        (one / name).write_text("ours")
    os.kill(server, signal.SIGSTOP)
    try:
        cluster.up()
        two = cluster.mount("v", tmp_path / "two")
        (two / "both").write_text("theirs")
    finally:
        os.kill(server, signal.SIGCONT)
    assert (one / "alone").read_text() == (two / "alone").read_text() == "ours"
    (copy,) = two.glob("both.recovered-*")
    assert (copy.read_text(), (one / "both").read_text()) == ("ours", "theirs")
    assert f"lost changes to /both (saved as /{copy.name})" in log.read_text()

    os.kill(server, signal.SIGKILL)
    wait_gone(server)
    with pytest.raises(OSError, match="Input/output"):
        (one / "both").write_text("again")
    assert (two / "both").read_text() == "theirs"
    result = cluster.dfs("umount", one, check=False)
    assert result.returncode == 1
    assert copy.name in result.stderr
    assert not one.is_mount()


def test_a_durable_close_survives_the_mount_process(cluster, tmp_path):
    for volume, options in (("shared", ()), ("exclusive", ("--exclusive",))):
        pid, _ = mount_with_lease(cluster, tmp_path / volume, volume, "--durable-close", *options)
        (tmp_path / volume / "last").write_text("closed")
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)
        again = cluster.mount(volume, tmp_path / f"{volume}-again")
        assert (again / "last").read_text() == "closed"


def test_an_unmount_fails_if_the_process_dies_before_its_last_commit(cluster, tmp_path):
    one = tmp_path / "one"
    pid, _ = mount_with_lease(cluster, one, "v")
    subprocess.run(["sync", one], check=True)
    for node in ("node1", "node2", "node3"):
        cluster.kill(node, ["metadata"])
    (one / "last").write_text("closed")
    with ThreadPoolExecutor(1) as pool, open_outcomes([pid]) as files:
        unmounting = pool.submit(unmount, one)
        wait_until(lambda: any(file.read() for file in files), what="the last commit")
        os.kill(pid, signal.SIGKILL)
        with pytest.raises(DfsError, match="died before"):
            unmounting.result()
