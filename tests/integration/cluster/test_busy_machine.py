"""Commands wait for local processes that get no CPU, and do not wait for dead ones.

A CPU quota starves only the processes of the test, and the timeouts are shortened to match.
"""

import contextlib
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import trio

from dfs.admin import local, mounts, processes
from dfs.admin.local import ClusterDir, ManagedProcess
from dfs.cli import runner
from dfs.errors import DfsError, leaves
from dfs.system.progress import SoftTimeout
from tests.support.clusters.localcluster import LocalCluster

# The commands run in this process, and leave their daemons running on purpose.
pytestmark = pytest.mark.filterwarnings(r"ignore:subprocess \d+ is still running:ResourceWarning")

CPU = Path("/sys/fs/cgroup/cpu")
# A program that needs a little CPU time after SIGTERM, or before it reports that it is ready.
WORK = "import os, signal, sys, time\n"
WORK += "def work():\n  end = time.process_time() + 0.1\n  while time.process_time() < end: pass\n"


class Starvation:
    """A cgroup whose processes together get 1 ms of CPU time per second."""

    def __init__(self, path):
        self._path = path
        self._timers = []
        (path / "cpu.cfs_period_us").write_text("1000000")
        (path / "cpu.cfs_quota_us").write_text("1000")

    def add(self, *pids):
        for pid in pids:
            (self._path / "cgroup.procs").write_text(str(pid))

    def end_after(self, seconds):
        self._timers.append(threading.Timer(seconds, self._end))
        self._timers[-1].start()

    def _end(self):
        (self._path / "cpu.cfs_quota_us").write_text("-1")

    def close(self):
        for timer in self._timers:
            timer.cancel()
            timer.join()
        self._end()
        while pids := (self._path / "cgroup.procs").read_text().split():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    (self._path.parent / "cgroup.procs").write_text(pid)
        self._path.rmdir()


@pytest.fixture
def cluster(tmp_path):
    made = LocalCluster(tmp_path, nodes=1).init()
    yield made
    made.destroy()


@pytest.fixture
def starvation():
    if not os.access(CPU / "cpu.cfs_quota_us", os.W_OK):
        pytest.skip("needs the CPU controller of cgroup v1")
    (path := CPU / f"dfs-starved-{os.getpid()}").mkdir()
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
    code = f"{WORK}signal.signal(15, lambda *_: sys.exit(work()))\nprint(flush=True)\ninput()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-Sc", code, "slow"], **pipes) as child:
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
