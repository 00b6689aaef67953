"""Block volumes under a memory limit of cgroup v1. `tests/guest/test_block.py` covers version 2."""

import contextlib
import os
import re
import subprocess
from pathlib import Path

import pytest

from dfs.block.memory import NO_FLUSHER
from dfs.block.stack import stack_at
from dfs.mounts.serving import servers_of
from dfs.system.cgroup import MemoryCgroup, is_version_1, members
from dfs.system.memory.oom import OWN_CGROUP
from dfs.system.progress import with_descendants
from tests.support.clusters.block_volumes import (
    blocks,  # noqa: F401
    image_mount_of,
    supervisor_of,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full, pytest.mark.needs("loop")]

LIMIT_MIB = 200


@pytest.fixture
def cgroup():
    """A new cgroup below that of the tests."""
    own = MemoryCgroup().directories()
    if not (own and is_version_1(own[0]) and os.access(own[0], os.W_OK)):
        pytest.skip("needs the memory controller of cgroup v1")
    group = own[0] / f"dfs-test-{os.getpid()}"
    (group / "inner").mkdir(parents=True)
    yield group
    wait_until(lambda: not members(group))
    (group / "inner").rmdir()
    group.rmdir()


@pytest.fixture
def volumes(cgroup, blocks):  # noqa: F811
    """The mounts end before their cgroup."""
    return blocks


def limit(cgroup):
    (cgroup / "memory.limit_in_bytes").write_text(f"{LIMIT_MIB}M")


def inside(cgroup):
    """The prefix of a command that runs in a cgroup, and cannot set PR_SET_IO_FLUSHER."""
    join = ("sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', cgroup)
    return (*join, "setpriv", "--bounding-set=-sys_resource")


def mount_from(cgroup, volumes, **options):
    target = volumes.directory()
    volume = volumes.create(size="1G")
    return target, volumes.cluster.dfs("mount", volume, target, prefix=inside(cgroup), **options)


def waits_for_writeback(pid):
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for thread in Path(f"/proc/{pid}/task").iterdir():
            stack = (thread / "stack").read_text()
            if "try_to_free_mem_cgroup_pages" in stack and "_writeback" in stack:
                return True
    return False


def deadlocks(cgroup, target):
    """Write twice the limit, and return whether the mount process waits for itself."""
    supervisor = supervisor_of(target)
    command = ["dd", "if=/dev/urandom", f"of={target}/file", "bs=2M", f"count={LIMIT_MIB}"]
    writer = subprocess.Popen([*inside(cgroup), *command, "conv=fsync"])
    stuck_polls = 0

    def is_decided():
        nonlocal stuck_polls
        is_stuck = any(map(waits_for_writeback, servers_of(supervisor)))
        stuck_polls = stuck_polls + 1 if is_stuck else 0
        return stuck_polls == 30 or writer.poll() is not None

    try:
        wait_until(is_decided, 300, interval=0.1)
        assert not writer.returncode
        return writer.returncode is None
    finally:
        if writer.poll() is None:
            writer.kill()
            # This aborts the FUSE connection, so that the write-back fails.
            subprocess.run(["umount", "-icf", image_mount_of(target)], check=False)
            writer.wait(60)


def test_a_writer_fills_the_cgroup_from_which_its_volume_was_mounted(cgroup, volumes):
    limit(cgroup)
    target, done = mount_from(cgroup / "inner", volumes)
    assert NO_FLUSHER in done.stderr
    volumes.cluster.dfs("mount", "--upgrade", "volume", target, prefix=inside(cgroup))
    assert not deadlocks(cgroup, target)
    assert int((cgroup / "memory.failcnt").read_text())
    assert not members(cgroup)
    (server,) = servers_of(supervisor_of(target))
    assert re.search(r"VmLck:\s+[1-9]", Path(f"/proc/{server}/status").read_text())


@pytest.mark.mutant
def test_a_mount_that_stays_with_its_writer_deadlocks(cgroup, volumes):
    limit(cgroup)
    target, _ = mount_from(cgroup, volumes, variables={OWN_CGROUP: "1"})
    assert deadlocks(cgroup, target)


def test_all_processes_leave_a_limit_that_is_set_later(cgroup, volumes):
    target, _ = mount_from(cgroup, volumes)
    supervisor = supervisor_of(target)
    assert supervisor in members(cgroup)
    limit(cgroup)
    wait_until(lambda: not members(cgroup))
    assert len(with_descendants([supervisor])) >= 2  # with the mount process


def test_a_container_below_a_shared_limit_needs_the_flag(cgroup, volumes):
    limit(cgroup)
    target, done = mount_from(cgroup / "inner", volumes, variables={OWN_CGROUP: "1"}, check=False)
    assert done.returncode
    assert f"limit of {cgroup}: grant the mount CAP_SYS_RESOURCE" in done.stderr
    assert stack_at(target) is None


def test_a_daemon_under_the_limit_of_the_writers_is_refused(cgroup, volumes):
    limit(cgroup)
    daemon = volumes.cluster.pid("node1", "chunkserver")
    (cgroup / "inner/cgroup.procs").write_text(str(daemon))
    try:
        _, done = mount_from(cgroup, volumes, check=False)
    finally:
        (cgroup.parent / "cgroup.procs").write_text(str(daemon))
    assert done.returncode
    assert f"a daemon of its cluster (process {daemon})" in done.stderr
