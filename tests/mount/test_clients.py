"""`dfs client`, `dfs locks` and `dfs node log-level` with real mounts and daemons."""

import contextlib
import fcntl
import json
import os
import signal
import subprocess
import sys

import pytest

from dfs.mounts.serving import servers_of
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.full,
    pytest.mark.kernel_transport("pyfuse3 does not pass locks on"),
]


def report(sides, *arguments):
    return json.loads(sides.cluster.dfs(*arguments, "--json").stdout)


def test_an_evicted_mount_keeps_its_synced_data_and_frees_its_lock(sides):
    options = "--survive", "--hard"
    victim, other = sides.mount("evicted", *options), sides.mount("evicted")
    log = sides.cluster.dir / "log" / "mount-evicted.log"
    fd = os.open(victim / "data", os.O_CREAT | os.O_RDWR)
    fcntl.flock(fd, fcntl.LOCK_EX)
    os.write(fd, b"synced")
    os.fsync(fd)
    waiter = subprocess.Popen(["flock", other / "data", "cat", other / "data"], stdout=-1)
    try:
        listed = []

        def both_are_listed():
            listed[:] = report(sides, "locks", "evicted:/data")["locks"]
            return [(lock["path"], lock["state"], lock["pid"]) for lock in listed] == [
                ("/data", "held", os.getpid()),
                ("/data", "waiting", waiter.pid),
            ]

        wait_until(both_are_listed, what="the holder and the waiter", timeout=120)
        assert " DEBUG " not in log.read_text()
        sides.cluster.dfs("client", "log-level", victim, "debug", "--for", "1h")
        sides.cluster.dfs("client", "evict", listed[0]["client"])
        assert waiter.communicate(timeout=120)[0] == b"synced"
        with pytest.raises(OSError, match="Input/output"):
            (victim / "late").write_text("refused")
    finally:
        waiter.kill()
        waiter.communicate()
        with contextlib.suppress(OSError):  # The lock was lost.
            os.close(fd)
    table = sides.cluster.dfs("client", "list", "evicted").stdout
    assert f"mount {other}" in table
    assert listed[0]["client"] not in table
    assert "has evicted this client" in sides.umount("evicted", *options, check=False).stderr
    assert not victim.is_mount()
    assert " DEBUG " in log.read_text()


def test_the_daemons_of_a_node_accept_a_log_level(sides):
    changed = report(sides, "node", "log-level", "node2", "info", "--for", "1s")["daemons"]
    assert [(each["node"], each["error"]) for each in changed] == [("node2", None)] * 2
    log = sides.cluster.dir / "log" / "node2-chunkserver.log"
    assert "sets the log level info for 1 s" in log.read_text()


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--exclusive --no-survive", "--survive"])
def test_a_mount_that_ends_after_its_eviction_has_a_status_of_its_own(sides, option, tmp_path):
    volume, cluster = f"ends{option.split()[0]}", sides.cluster
    cluster.dfs("volume", "create", volume)
    command = [sys.executable, "-m", "dfs.cli.main", "--cluster", cluster.dir, "mount"]
    with subprocess.Popen([*command, "--foreground", *option.split(), volume, tmp_path]) as process:
        try:
            wait_until(tmp_path.is_mount, 120, "the mount")
            (client,) = report(sides, "client", "list", volume)
            assert client["pid"] == process.pid
            cluster.dfs("client", "evict", client["id"])
            for server in servers_of(process.pid):
                os.kill(server, signal.SIGKILL)
            assert process.wait(120) == 77
        finally:
            process.terminate()
    assert not tmp_path.is_mount()
    assert report(sides, "client", "list", volume) == []
