"""Commands wait for local processes that get no CPU, and do not wait for dead ones.

A CPU quota starves only the processes of the test, and the timeouts are shortened to match.
"""

import contextlib
import gc
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import trio

from dfs.admin import local, processes
from dfs.admin.local import ClusterDir, ManagedProcess
from dfs.admin.mounting import mounts, unmount
from dfs.admin.nodes import wait_until_serving
from dfs.cli import runner
from dfs.client.data.writing.write_rights import LONG_WRITE
from dfs.errors import DfsError, leaves
from dfs.mounts.local_daemons import daemons_of
from dfs.system.progress import SoftTimeout
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import LocalCluster

# The commands run in this process, and leave their daemons running on purpose.
pytestmark = pytest.mark.filterwarnings(r"ignore:subprocess \d+ is still running:ResourceWarning")

CGROUP_V1, CGROUP_V2 = Path("/sys/fs/cgroup/cpu"), Path("/sys/fs/cgroup")
# A program that needs a little CPU time after SIGTERM, or before it reports that it is ready.
WORK = "import os, signal, sys, time\n"
WORK += "def work():\n  end = time.process_time() + 0.1\n  while time.process_time() < end: pass\n"
# The mount program with shorter timeouts. Its arguments begin with `-m fuse`.
HURRIED_MOUNT = """
import sys
from dfs.client.hard import outage_watch
from dfs.fuse import ending, program
from dfs.fuse.closing import last_commit
program.DEADLINE = ending.DEADLINE = outage_watch.DEADLINE = 5.0
ending.FLUSH_TIMEOUT = last_commit.TIMEOUT = 6.0
sys.exit(program.main(sys.argv[3:]))
"""


class Starvation:
    """A cgroup whose processes together get 1 ms of CPU time per second."""

    def __init__(self, path):
        self._path = path
        self.members = path / "cgroup.procs"
        self._timers = []
        self._is_v1 = path.parent == CGROUP_V1
        if self._is_v1:
            (path / "cpu.cfs_period_us").write_text("1000000")
            (path / "cpu.cfs_quota_us").write_text("1000")
        else:
            (path / "cpu.max").write_text("1000 1000000")

    def add(self, *pids):
        for pid in pids:
            self.members.write_text(str(pid))

    def end_after(self, seconds):
        self._timers.append(threading.Timer(seconds, self.end))
        self._timers[-1].start()

    def end(self):
        file, unlimited = ("cpu.cfs_quota_us", "-1") if self._is_v1 else ("cpu.max", "max")
        (self._path / file).write_text(unlimited)

    def close(self):
        for timer in self._timers:
            timer.cancel()
            timer.join()
        self.end()
        while pids := self.members.read_text().split():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    (self._path.parent / "cgroup.procs").write_text(pid)
        self._path.rmdir()


@pytest.fixture
def cluster(tmp_path):
    made = LocalCluster(tmp_path, nodes=1).init()
    yield made
    made.destroy()
    gc.collect()  # Tracebacks keep `Popen` objects, whose warnings are only ignored in this module.


def cpu_controller():
    """The cgroup whose children can have a CPU quota."""
    if os.access(CGROUP_V1 / "cpu.cfs_quota_us", os.W_OK):
        return CGROUP_V1
    enabled = CGROUP_V2 / "cgroup.subtree_control"
    # Only the real root, which has no `cgroup.type`, can take the processes back afterwards.
    is_root = not (CGROUP_V2 / "cgroup.type").exists()
    if is_root and os.access(enabled, os.W_OK) and "cpu" in enabled.read_text().split():
        return CGROUP_V2
    return pytest.skip(
        "needs a writable CPU controller of cgroup v1 or v2: run as root on the host"
    )


@pytest.fixture
def starvation():
    (path := cpu_controller() / f"dfs-starved-{os.getpid()}").mkdir()
    made = Starvation(path)
    yield made
    made.close()


@pytest.fixture
def starved_at_start(starvation, monkeypatch):
    spawn = local.spawn

    def starved(*arguments):
        child = spawn(*arguments)
        starvation.add(child.pid)
        return child

    monkeypatch.setattr(local, "spawn", starved)
    return starvation


def up(cluster, *options):
    return runner.run(["cluster", "up", "--dir", str(cluster.dir), *options])


def test_up_waits_for_starved_daemons_unless_the_user_sets_a_timeout(
    cluster, starved_at_start, monkeypatch, capfd
):
    monkeypatch.setattr(processes, "START_TIMEOUT", SoftTimeout(3))
    monkeypatch.setattr(processes, "EXIT_TIMEOUT", SoftTimeout(0))
    assert up(cluster, "--timeout", "1") == 1
    assert "the machine is overloaded" in capfd.readouterr().err
    starved_at_start.end_after(4)
    assert up(cluster) == 0


def test_up_reports_the_death_of_a_daemon_that_an_earlier_command_started(cluster):
    cluster.up().kill("node1", ["metadata"], signal.SIGSTOP)
    pid = cluster.pid("node1", "metadata")
    with pytest.raises(ExceptionGroup) as caught:
        trio.run(processes.start, cluster.dir, (), SoftTimeout(0.5))
    assert any(f"`kill -CONT {pid}`" in str(error) for error in leaves(caught.value))

    async def start_and_kill():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(processes.start, cluster.dir, (), SoftTimeout(60))
            await trio.sleep(0.2)
            os.kill(pid, signal.SIGKILL)

    with pytest.raises(ExceptionGroup) as caught:
        trio.run(start_and_kill)
    assert [str(error)[:21] for error in leaves(caught.value)] == ["node1-metadata: ended"]


def test_up_reports_a_daemon_that_died_before_the_wait_began(cluster, monkeypatch):
    spawn = local.spawn

    def stillborn(*arguments):
        child = spawn(*arguments)
        child.send_signal(signal.SIGKILL)
        child.wait()
        return child

    monkeypatch.setattr(local, "spawn", stillborn)
    with pytest.raises(ExceptionGroup) as caught:
        trio.run(processes.start, cluster.dir, (), 60.0)
    assert all("ended with status -9" in str(error) for error in leaves(caught.value))


@pytest.mark.full
def test_up_reports_a_death_after_the_ping_while_another_daemon_is_awaited(cluster, monkeypatch):
    cluster.up().down()

    async def never_serves(*_arguments, timeout):
        os.kill(cluster.pid("node1", "chunkserver"), signal.SIGKILL)
        await trio.sleep_forever()

    monkeypatch.setattr(processes, "wait_until_serving", never_serves)
    monkeypatch.setattr(processes, "GRACE", 0.1)
    with pytest.raises(ExceptionGroup) as caught:
        trio.run(processes.start, cluster.dir, ("node1",), SoftTimeout(60))
    (error,) = leaves(caught.value)
    assert str(error).startswith("node1-chunkserver: ended with status -9")


@pytest.mark.full
def test_up_reports_a_death_without_waiting_for_a_starved_daemon_or_quoting_an_old_log(
    cluster, starvation, monkeypatch, capfd
):
    def spawn(process, _options):
        code = f"{WORK}while True: work()" if "metadata" in process.name else f"{WORK}sys.exit(3)"
        children.append(subprocess.Popen([sys.executable, "-Sc", code]))
        if "metadata" in process.name:
            starvation.add(children[-1].pid)
        return children[-1]

    children = []
    (cluster.dir / "log" / "node1-chunkserver.log").write_text("a previous run\n")
    monkeypatch.setattr(local, "spawn", spawn)
    monkeypatch.setattr(processes, "GRACE", 0.1)
    try:
        assert up(cluster) == 1
    finally:
        children[0].kill()
        children[0].wait()
    said = capfd.readouterr().err
    assert "node1-chunkserver: ended with status 3 without a message" in said
    assert "node1-metadata" not in said


@pytest.mark.full
def test_up_of_one_node_waits_until_it_serves_while_its_peers_are_starved(
    starvation, tmp_path, monkeypatch
):
    async def feed_peers_and_wait(rpc, node, *, timeout):
        starvation.end_after(0)
        await wait_until_serving(rpc, node, timeout=timeout)
        serving.append(node.name)

    serving = []
    monkeypatch.setattr(processes, "wait_until_serving", feed_peers_and_wait)
    cluster = LocalCluster(tmp_path, nodes=3).init()
    try:
        cluster.up().dfs("cluster", "down", "--dir", cluster.dir, "node1")
        starvation.add(cluster.pid("node2", "metadata"), cluster.pid("node3", "metadata"))
        assert up(cluster, "node1") == 0
        assert serving == ["node1"]
    finally:
        cluster.destroy()


def hurried_mount(cluster, where, *options, prelude=""):
    """Mount the volume `v` with `HURRIED_MOUNT`, after the code `prelude`."""

    def launch(process, arguments, ready, _variables):
        command = [sys.executable, "-c", prelude + HURRIED_MOUNT, *process.command]
        command += ["--ready-fd", str(ready), *arguments]
        with process.log.open("ab") as log:
            child = subprocess.Popen(command, stderr=log, pass_fds=[ready])
        process.pid_file.write_text(str(child.pid))
        return child

    where.mkdir()
    cluster.mounts.append(where)
    mounts.start_mount(cluster.dir / "cluster.json", "v", where, list(options), launch=launch)
    return where


def write_unsynced(where, disturb):
    """Call `disturb`, and then write and close the files 0 to 2."""
    files = [(where / str(number)).open("wb", buffering=0) for number in range(3)]
    for file in files:
        file.write(bytes(LONG_WRITE))  # The mount gets the right to buffer the file's writes.
        file.truncate(file.seek(0))
        os.fsync(file.fileno())
    disturb()
    for file in files:
        file.write(b"closed")
    for file in files:
        with contextlib.suppress(OSError):  # Without a write lease, `close` tries to commit.
            file.close()


@pytest.mark.full
@pytest.mark.mount
@pytest.mark.parametrize("kind", ["soft", "hard", "forced"])
def test_umount_commits_closed_files_while_the_daemons_are_starved(
    cluster, starvation, tmp_path, monkeypatch, kind
):
    cluster.up().dfs("volume", "create", "v")
    where = hurried_mount(cluster, tmp_path / "mnt", "--hard" if kind == "hard" else "--soft")
    daemons = daemons_of(cluster.dir / "cluster.json")

    def starve():
        starvation.add(*daemons)
        starvation.end_after(14)

    write_unsynced(where, starve)
    monkeypatch.setattr(unmount, "TIMEOUT", SoftTimeout(8))
    unmount.unmount(where, force=kind == "forced")
    starvation.end()  # The kernel throttles with a delay, so the unmount may have been faster.
    assert cluster.dfs("cat", "v:/0", "v:/1", "v:/2").stdout == 3 * "closed"


@pytest.mark.full
@pytest.mark.mount
def test_umount_gives_up_on_a_cluster_that_is_down(cluster, tmp_path):
    cluster.up().dfs("volume", "create", "v")
    where = hurried_mount(cluster, tmp_path / "mnt", "--soft")
    write_unsynced(where, lambda: cluster.kill("node1", ["metadata"], signal.SIGKILL))
    with pytest.raises(DfsError, match="its last writes did not reach the cluster"):
        unmount.unmount(where)


@pytest.mark.full
@pytest.mark.mount
def test_umount_reports_lost_writes_although_a_new_mount_has_its_device_number(
    cluster, tmp_path, monkeypatch
):
    cluster.up().dfs("volume", "create", "v")
    where = hurried_mount(cluster, tmp_path / "mnt", "--soft")
    (new,) = mounts_at(hurried_mount(cluster, tmp_path / "new"))
    write_unsynced(where, lambda: cluster.kill("node1", ["metadata"], signal.SIGKILL))
    wait = unmount._wait_for_exit

    def wait_after_reuse(old, servers, lazy):  # No test can choose the kernel's next number.
        has_exited = wait(old._replace(device=new.device), servers, lazy=lazy)
        assert has_exited
        return has_exited

    with monkeypatch.context() as patch:
        patch.setattr(unmount, "INSPECT_AFTER", -1)
        patch.setattr(unmount, "_wait_for_exit", wait_after_reuse)
        with pytest.raises(DfsError, match="its last writes did not reach the cluster"):
            unmount.unmount(where)


@pytest.mark.full
@pytest.mark.mount
def test_mount_waits_for_daemons_that_starve_after_the_first_contact(cluster, starvation, tmp_path):
    cluster.up().dfs("volume", "create", "v")
    pid = cluster.pid("node1", "metadata")
    prelude = f"""
import pathlib
from dfs.fuse import program
# The daemon is starved for the first attempt, and leaves the cgroup for the second one.
cgroups = [{str(starvation.members)!r}, {str(cpu_controller() / "cgroup.procs")!r}]
def open_volume(*arguments, proceed=program.open_volume, **options):
    if cgroups:
        pathlib.Path(cgroups.pop(0)).write_text("{pid}")
    return proceed(*arguments, **options)
program.open_volume = open_volume
"""
    assert hurried_mount(cluster, tmp_path / "mnt", prelude=prelude).is_mount()


@pytest.mark.full
@pytest.mark.mount
def test_mount_with_a_long_timeout_and_a_credential_file_waits_for_starved_daemons(
    cluster, starvation, tmp_path
):
    cluster.up().dfs("volume", "create", "v")
    (elsewhere := tmp_path / "elsewhere").mkdir()
    cluster.dfs("user", "add", "alice", "--grant", "v:rw", cwd=elsewhere)
    file = elsewhere / "alice.dfs"
    pid = cluster.pid("node1", "metadata")
    assert pid in daemons_of(file)
    assert pid not in daemons_of(bytes(16))
    (where := tmp_path / "mnt").mkdir()
    starvation.add(pid)
    starvation.end_after(9)
    cluster.mounts.append(where)
    cluster.dfs("--timeout", "300", "--cluster", file, "mount", "v", where)
    cluster.umount(where)


@pytest.mark.mount
def test_mount_waits_for_starved_daemons_but_not_for_a_cluster_that_is_down(
    cluster, starvation, tmp_path
):
    cluster.up().dfs("volume", "create", "v")
    (other := tmp_path / "other").mkdir()
    cluster.mounts.append(other)
    starvation.add(cluster.pid("node1", "metadata"))
    starvation.end_after(9)  # The first contact takes 3 s to fail, and its diagnosis 1.5 s.
    # Without the command, only the mount process makes the first contact.
    direct = threading.Thread(
        target=mounts.start_mount, args=(cluster.dir / "cluster.json", "v", other, [])
    )
    direct.start()
    where = cluster.mount("v", tmp_path / "mnt")
    direct.join()
    assert where.is_mount()
    assert other.is_mount()
    cluster.down()
    assert "start the daemons" in cluster.refused("mount", "v", where)


def test_a_starved_mount_process_gets_the_time_to_start(starvation, tmp_path):
    def launch(_process, _arguments, ready, _variables):
        code = f"{WORK}work()\nos.write({ready}, b'ready\\n')"
        children.append(subprocess.Popen([sys.executable, "-Sc", code], pass_fds=[ready]))
        starvation.add(children[0].pid)
        starvation.end_after(2)
        return children[0]

    children = []
    file = tmp_path / "cluster.json"
    mounts.start_mount(file, "v", tmp_path / "mnt", [], launch=launch, timeout=SoftTimeout(1))
    assert children[0].wait() == 0


def test_a_starved_process_is_not_killed_while_it_stops(starvation, tmp_path):
    # A Python handler can miss a signal that arrives just before a blocking call; `sigwait` cannot.
    code = f"{WORK}signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])\n"
    code += "print(flush=True)\nsignal.sigwait([signal.SIGTERM])\nwork()"
    with subprocess.Popen([sys.executable, "-Sc", code, "slow"], stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        (pid_file := tmp_path / "pid").write_text(str(child.pid))
        starvation.add(child.pid)
        starvation.end_after(2)
        process = ManagedProcess("slow", pid_file, ("slow",), tmp_path / "log")
        assert local.stop([process], timeout=SoftTimeout(1)) == []
        assert child.wait() == 0


def test_the_lock_of_a_directory_is_awaited_while_its_holder_is_starved(starvation, tmp_path):
    code = f"{WORK}import fcntl\nfcntl.flock(os.open(sys.argv[1], 0), fcntl.LOCK_EX)\n"
    code += "print(flush=True)\ninput()\nwork()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    directory = ClusterDir(tmp_path)
    with subprocess.Popen([sys.executable, "-Sc", code, tmp_path], bufsize=0, **pipes) as holder:
        holder.stdout.readline()
        starvation.add(holder.pid)
        holder.stdin.write(b"\n")
        with pytest.raises(DfsError, match="is running in"), directory.locked(0.1):
            pass
        starvation.end_after(2)
        with directory.locked(SoftTimeout(1)):
            pass
