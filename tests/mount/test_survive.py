"""Mounts that outlive the processes that serve them: programs keep running, and nothing is lost."""

import contextlib
import errno
import fcntl
import os
import random
import signal
import subprocess
import sys
import time

import pytest

from dfs.mounts.serving import servers_of
from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.survivingmount import Mount
from tests.support.clusters.localcluster import wait_gone
from tests.support.plugins.tiers import tiered
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.kernel_transport("always speaks the protocol itself")]

# Each operation must take effect once. A repetition would fail or show in the result.
WORKER = """
import itertools, os, sys
where, stop = sys.argv[1:]
os.mkdir(where)
os.chdir(where)
log, left = open("log", "ab", buffering=0), set()
for n in itertools.count():
    if os.path.exists(stop):
        break
    log.write(b"%d\\n" % n)
    with open(f"x{n}", "xb", buffering=0) as file:
        file.write(b"%d" % n * 500)
    os.rename(f"x{n}", f"y{n}")
    os.mkdir(f"d{n}")
    os.symlink("a", f"d{n}/s")
    os.link(f"y{n}", f"d{n}/l")
    left.add(n)
    if n % 3 == 0:
        for name in (f"y{n}", f"d{n}/s", f"d{n}/l"):
            os.unlink(name)
        os.rmdir(f"d{n}")
        left.remove(n)
    if n % 10 == 0:
        os.fsync(log.fileno())
log.close()
assert open("log").read() == "".join(f"{i}\\n" for i in range(n))
assert sorted(os.listdir()) == sorted(["log", *(f"{c}{i}" for i in left for c in "yd")])
for i in left:
    assert open(f"y{i}").read() == open(f"d{i}/l").read() == str(i) * 500
"""


@pytest.mark.parametrize("options", tiered([(), ("--exclusive",)]))
def test_programs_keep_running_through_kills_and_lose_nothing(sides, tmp_path, options):
    mount = Mount(sides, "survives" + "".join(options), *options)
    stop = tmp_path / "stop"
    workers = [
        subprocess.Popen([sys.executable, "-c", WORKER, str(mount.where / f"w{i}"), str(stop)])
        for i in range(2)
    ]
    try:
        for _ in range(4):
            os.statvfs(mount.where)
            time.sleep(random.uniform(0.25, 1))
            mount.kill()
        os.statvfs(mount.where)
        stop.touch()
        assert [worker.wait(60) for worker in workers] == [0, 0]
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
    sides.umount("survives" + "".join(options), "--survive", *options)
    assert "sound" in sides.cluster.dfs("fsck", "survives" + "".join(options)).stdout


@pytest.mark.full
def test_open_descriptors_survive_a_kill(sides):
    """This includes unlinked files, directories and directory positions."""
    mount = Mount(sides, "stays-open")
    with contextlib.ExitStack() as stack:
        gone = stack.enter_context(open(mount.where / "gone", "w+b", buffering=0))
        gone.write(b"before")
        os.unlink(mount.where / "gone")
        for i in range(300):
            (mount.where / f"f{i}").touch()
        listing = stack.enter_context(os.scandir(mount.where))
        names = [next(listing).name]
        mount.kill()
        gone.write(b" and after")
        os.fsync(gone.fileno())
        assert os.pread(gone.fileno(), 99, 0) == b"before and after"
        names += [entry.name for entry in listing]
        assert sorted(names) == sorted(f"f{i}" for i in range(300))
        mount.kill()
        assert os.pread(gone.fileno(), 99, 0) == b"before and after"


@pytest.mark.full
def test_changes_by_other_clients_during_a_restart_are_visible(sides):
    """The kernel still caches the pages of a closed file, and has received no invalidation."""
    mount = Mount(sides, "stood-still")
    other = sides.mount("stood-still", which=1)
    names = [f"f{i}" for i in range(3)]
    for name in names:
        (mount.where / name).write_bytes(b"a" * 20_000)
    for name in names:
        assert (other / name).read_bytes() == b"a" * 20_000
        assert (mount.where / name).read_bytes() == b"a" * 20_000
    server = mount.server()
    os.kill(server, signal.SIGSTOP)
    try:
        for name in names:
            with open(other / name, "r+b", buffering=0) as file:
                file.write(b"b" * 20_000)
                os.fsync(file.fileno())
    finally:
        os.kill(server, signal.SIGKILL)
    wait_gone(server)
    for name, pause in zip(names, (0, 1, 3), strict=True):
        time.sleep(pause)
        assert (mount.where / name).read_bytes() == b"b" * 20_000, name
    sides.umount("stood-still", which=1)


APPENDER = """
import os, sys
path, stop, who = sys.argv[1:]
log, n = open(path, "ab", buffering=0), 0
while not os.path.exists(stop):
    try:
        log.write(f"{who} {n}\\n".encode())
        if n % 5 == 0:
            os.fsync(log.fileno())
    except OSError as e:
        print(f"{who} {n}", flush=True)
    n += 1
print(n)
"""


@pytest.mark.full
def test_appends_beside_another_mount_are_not_duplicated(sides, tmp_path):
    """A line whose write returned EIO may be present or absent. No line appears twice."""
    mount, stop = Mount(sides, "shared"), tmp_path / "stop"
    other = sides.mount("shared", which=1)
    (mount.where / "log").touch()
    wait_until((other / "log").exists, what="the other mount sees it")
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", APPENDER, str(where / "log"), str(stop), str(who)],
            stdout=subprocess.PIPE,
            text=True,
        )
        for who, where in enumerate((mount.where, mount.where, other))
    ]
    for _ in range(4):
        os.statvfs(mount.where)
        time.sleep(random.uniform(0.5, 1.5))
        mount.kill()
    os.statvfs(mount.where)
    stop.touch()
    for who, worker in enumerate(workers):
        *reported, count = worker.communicate(timeout=60)[0].split("\n")[:-1]
        found = (other / "log").read_text().splitlines()
        mine = [line for line in found if line.startswith(f"{who} ")]
        assert len(mine) == len(set(mine))
        assert {f"{who} {n}" for n in range(int(count))} - set(mine) <= set(reported)
        assert len(reported) < 20
    sides.umount("shared", which=1)


@pytest.mark.full
def test_locks_survive_a_kill(sides):
    """They still exclude other mounts, and can be released afterwards."""
    mount = Mount(sides, "locked")
    other = sides.mount("locked", "--transport=kernel")
    with (
        open(mount.where / "file", "w+b", buffering=0) as mine,
        open(mount.where / "file", "r+b", buffering=0) as closed,
        open(other / "file", "r+b", buffering=0) as theirs,
    ):
        fcntl.lockf(mine, fcntl.LOCK_EX, 10)
        fcntl.flock(closed, fcntl.LOCK_SH)
        mount.kill()
        for _ in range(2):
            with pytest.raises(BlockingIOError):
                fcntl.lockf(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB, 10)
            with pytest.raises(BlockingIOError):
                fcntl.flock(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.lockf(theirs, fcntl.LOCK_EX | fcntl.LOCK_NB, 10, 10)
            fcntl.lockf(theirs, fcntl.LOCK_UN, 10, 10)
            mount.kill()
        fcntl.lockf(mine, fcntl.LOCK_UN, 10)
        closed.close()
        fcntl.lockf(theirs, fcntl.LOCK_EX, 10)
        fcntl.flock(theirs, fcntl.LOCK_EX)


UNSYNCED = """
import os, signal, sys
files = [open(f"{sys.argv[1]}/f{i}", "w+b", buffering=0) for i in range(12)]
for file in files:
    file.write(b"synced")
    os.fsync(file.fileno())
files[0].write(b", not synced")
os.kill(int(sys.argv[2]), signal.SIGSTOP)  # An idle mount would commit the write at once.
print("written", flush=True)
input()
def sync(file):
    try:
        os.fsync(file.fileno())
    except OSError as e:
        return e.errno
    return 0
print([sync(file) for file in files], [sync(file) for file in files])
"""


@pytest.mark.full
def test_lost_writes_fence_the_next_process(sides):
    """Another client needed the volume while no process served the mount, so the lease was revoked."""
    mount = Mount(sides, "taken")
    server = mount.server()
    command = [sys.executable, "-c", UNSYNCED, mount.where, str(server)]
    with subprocess.Popen(command, stdin=-1, stdout=-1, text=True) as program:
        assert program.stdout.readline() == "written\n"
        os.kill(mount.supervisor, signal.SIGSTOP)
        try:
            os.kill(server, signal.SIGKILL)
            began = time.monotonic()
            other = sides.mount("taken", which=1)
            (other / "theirs").write_text("x")
            assert time.monotonic() - began > 12  # it gets the volume after 15 s of silence
        finally:
            os.kill(mount.supervisor, signal.SIGCONT)
        output, _ = program.communicate("\n")
    assert output == f"{[errno.EIO] * 12} {[errno.EIO] * 12}\n"
    sides.cluster.dfs("mount", "taken", mount.where)
    assert (mount.where / "theirs").read_text() == "x"
    assert (other / "f0").read_bytes()[:6] == b"synced"


@pytest.mark.full
@pytest.mark.both_transports
def test_another_version_takes_over_under_running_programs(sides):
    mount = Mount(sides, "upgraded")
    server = mount.server()
    with open(mount.where / "file", "w+b", buffering=0) as file:
        file.write(b"before")
        output = sides.cluster.dfs("mount", "--upgrade", "upgraded", mount.where).stdout
        assert output == f"a new process serves {mount.where}\n"
        assert mount.server() != server
        file.write(b" and after")
        assert os.pread(file.fileno(), 99, 0) == b"before and after"
    other = sides.mount("upgraded", "--no-survive")
    assert "no supervisor" in sides.cluster.refused("mount", "--upgrade", "upgraded", other)


@pytest.mark.full
def test_sigterm_to_the_supervisor_commits_and_unmounts(sides, tmp_path):
    mount = Mount(sides, "ends")
    mount.kill()
    server = mount.server()
    (mount.where / "file").write_text("x")
    os.kill(mount.supervisor, signal.SIGTERM)
    wait_gone(server, 30)
    wait_gone(mount.supervisor, 30)
    assert mounts_at(mount.where) == []
    assert sides.cluster.dfs("cat", "ends:/file").stdout == "x"


@pytest.mark.full
def test_an_unmount_names_the_process_that_is_stopped(sides):
    mount = Mount(sides, "stops")
    server = mount.server()
    os.kill(server, signal.SIGSTOP)
    try:
        assert f"process {server} " in sides.cluster.refused("umount", mount.where)
    finally:
        os.kill(server, signal.SIGCONT)
    wait_gone(mount.supervisor, 30)


@pytest.mark.full
def test_a_mount_ends_with_its_supervisor(sides):
    mount = Mount(sides, "supervisor")
    server = mount.server()
    os.kill(mount.supervisor, signal.SIGKILL)
    wait_gone(server)
    with pytest.raises(OSError, match="not connected") as e:
        os.statvfs(mount.where)
    assert e.value.errno == errno.ENOTCONN
    assert "ends" not in sides.cluster.dfs("umount", mount.where).stderr


@pytest.mark.full
def test_a_soft_mount_keeps_its_writes_while_no_successor_can_start(cluster, tmp_path):
    """No successor can start without a quorum."""
    cluster.dfs("volume", "create", "v")
    where = cluster.mount("v", tmp_path / "m", "--soft", "--exclusive")
    (server,) = servers_of(int((cluster.dir / "run" / "mount-v.pid").read_text()))
    log = cluster.dir / "log" / "mount-v.log"
    with open(where / "file", "wb", buffering=0) as file:
        file.write(b"synced")
        os.fsync(file.fileno())
        for node in cluster.nodes:
            cluster.kill(node)
        try:
            file.write(b", accepted")
            os.kill(server, signal.SIGKILL)
            wait_until(lambda: "exited with status 1" in log.read_text(), 120, "a failed successor")
        finally:
            cluster.up()
        os.fsync(file.fileno())
    assert cluster.dfs("cat", "v:/file").stdout == "synced, accepted"
