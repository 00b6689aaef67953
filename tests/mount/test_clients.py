"""`dfs client` and `dfs locks` with real mounts."""

import contextlib
import fcntl
import json
import os
import subprocess

import pytest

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
