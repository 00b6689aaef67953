"""A mount without options survives its process, however it was started."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.mounts.serving import servers_of, serving
from dfs.system.progress import with_descendants
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import wait_gone

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("pyfuse3 has no supervisor")]


def resident_pages(pid):
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    except OSError:  # A short-lived helper has ended.
        return 0


@pytest.mark.full
def test_a_plain_mount_loses_nothing_with_its_largest_process(sides):
    where = sides.mount("plain-survivor")
    (supervisor,) = serving(where)
    with open(where / "open", "w+b", buffering=0) as file:
        for number in range(20):
            (where / str(number)).write_text("closed")
        file.write(b"unsynced")
        largest = max(with_descendants([supervisor]), key=resident_pages)
        assert [largest] == servers_of(supervisor)
        os.kill(largest, signal.SIGKILL)
        wait_gone(largest)
    sides.umount("plain-survivor")
    names = [f"plain-survivor:/{name}" for name in ("open", *range(20))]
    assert sides.cluster.dfs("cat", *names).stdout == "unsynced" + 20 * "closed"


@pytest.mark.full
def test_a_daemon_with_relative_paths_survives_its_process_and_a_hangup(sides, tmp_path):
    sides.mount()
    (tmp_path / "cluster").symlink_to(sides.cluster.dir)
    (where := tmp_path / "mount").mkdir()
    program = ["nohup", sys.executable, "-P", "-m", "dfs.launch", "-m", "fuse"]
    options = ["--daemon", "--cluster", "cluster/cluster.json", "--volume", "posix", "--log", "log"]
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    subprocess.run(
        [*program, *options, where], cwd=tmp_path, env=sides.cluster.env, check=True, **quiet
    )
    (supervisor,) = serving(where)
    try:
        (server,) = servers_of(supervisor)
        os.kill(supervisor, signal.SIGHUP)
        os.kill(server, signal.SIGKILL)
        os.statvfs(where)
        (where / tmp_path.name).mkdir()
        (where / tmp_path.name).rmdir()
        assert mounts_at(where)
    finally:
        os.kill(supervisor, signal.SIGTERM)
        wait_gone(supervisor, 60)
    assert "unmounted" in (tmp_path / "log").read_text()
