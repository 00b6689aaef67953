"""Worker processes: results, errors, death, cancellation; no child outlives the parent."""

import os
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from random import Random

import pytest
import trio

from dfs.daemon.cpu_share import FAIR, CpuShare
from dfs.daemon.job_pool import WorkerProcesses
from dfs.errors import DfsError, NotFound
from dfs.testing.simulator.processes import SimProcesses


def make_module(tmp_path, monkeypatch):
    (tmp_path / "jobs_for_test.py").write_text(
        "import os, sys, time, trio\n"
        "from dfs.errors import NotFound\n"
        "def add(a, b):\n    print('noise')\n    return a + b\n"
        "async def sleepy(x):\n    await trio.sleep(0.01)\n    return (x, os.getpid())\n"
        "def fail():\n    raise NotFound('no such thing', 7)\n"
        "def odd():\n    return object()\n"
        "def die():\n    os._exit(3)\n"
        "def hang():\n    time.sleep(1000)\n"
        "def nice():\n    return os.nice(0)\n"
        "def share():\n"
        "    return os.getsid(0), int(open('/proc/self/autogroup').read().split()[-1])\n"
        "def starve(hog):\n"
        "    os.sched_setaffinity(0, os.sched_getaffinity(hog))\n"
        "    while share()[1]:\n        pass\n"
        "def size(data):\n    return len(data)\n"
        "def keep(count):\n    sys.kept = bytearray(b'x') * count\n    return os.getpid()\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))


@pytest.mark.full
@pytest.mark.realtime
async def test_jobs_run_in_worker_processes(tmp_path, monkeypatch):
    make_module(tmp_path, monkeypatch)
    monkeypatch.chdir("/")
    async with WorkerProcesses(count=1) as processes:
        assert await processes.run("jobs_for_test:add", 1, 2) == 3
        value, pid = await processes.run("jobs_for_test:sleepy", b"x")
        assert value == b"x"
        assert pid != os.getpid()
        with pytest.raises(NotFound, match="no such thing") as caught:
            await processes.run("jobs_for_test:fail")
        assert caught.value.details == (7,)
        with pytest.raises(DfsError, match="TypeError"):
            await processes.run("jobs_for_test:odd")
        with pytest.raises(DfsError, match="absent"):
            await processes.run("jobs_for_test:absent")
        assert await processes.run("jobs_for_test:nice") >= 10
        assert await processes.run("jobs_for_test:size", bytes(5 << 20)) == 5 << 20
        assert processes.statistics()["started"] == 1
        with pytest.raises(DfsError, match="died: exit status 3"):
            await processes.run("jobs_for_test:die")
        _, second = await processes.run("jobs_for_test:sleepy", 1)
        assert second != pid
        os.kill(second, signal.SIGKILL)  # dies while idle: replaced unnoticed
        # The child has a low priority, so its exit can take long on a busy machine.
        await trio.to_thread.run_sync(os.waitid, os.P_PID, second, os.WEXITED | os.WNOWAIT)
        assert await processes.run("jobs_for_test:add", 1, 2) == 3
        with trio.move_on_after(0.2) as scope:
            await processes.run("jobs_for_test:hang")
        assert scope.cancelled_caught
        async with trio.open_nursery() as nursery:
            for i in range(5):
                nursery.start_soon(processes.run, "jobs_for_test:add", i, i)
        assert processes.statistics()["started"] == 4
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


@pytest.mark.realtime
async def test_threads_that_hang_elsewhere_hold_up_no_job(tmp_path, monkeypatch):
    make_module(tmp_path, monkeypatch)
    shared = trio.to_thread.current_default_thread_limiter()
    monkeypatch.setattr(shared, "total_tokens", 1)
    async with shared:
        with trio.fail_after(60):
            async with WorkerProcesses(count=1) as processes:
                with pytest.raises(DfsError, match="died"):
                    await processes.run("jobs_for_test:die")


@pytest.mark.full
@pytest.mark.realtime
async def test_a_job_yields_the_cpu_but_does_not_starve(tmp_path, monkeypatch):
    if not Path("/proc/self/autogroup").exists():  # noqa: ASYNC240 - no disk
        pytest.skip("this kernel does not group processes by session")
    make_module(tmp_path, monkeypatch)
    spin = [sys.executable, "-c", "while True: pass"]
    async with WorkerProcesses(count=1) as processes, trio.open_nursery() as nursery:
        assert (await processes.run("jobs_for_test:share"))[0] != os.getsid(0)
        hog = await nursery.start(partial(trio.run_process, spin, start_new_session=True))
        os.sched_setaffinity(hog.pid, {min(os.sched_getaffinity(0))})
        share = CpuShare(hog.pid)
        share.begin()
        share.check()
        assert Path(f"/proc/{hog.pid}/autogroup").read_text().endswith("nice 19\n")  # noqa: ASYNC240
        share._set(FAIR)
        with trio.fail_after(60):  # ends once it has normal priority
            await processes.run("jobs_for_test:starve", hog.pid)
        nursery.cancel_scope.cancel()


@pytest.mark.full
@pytest.mark.realtime
async def test_a_child_that_has_become_large_is_not_kept(tmp_path, monkeypatch):
    make_module(tmp_path, monkeypatch)
    async with WorkerProcesses(count=1) as processes:
        small = await processes.run("jobs_for_test:keep", 1 << 20)
        large = await processes.run("jobs_for_test:keep", 100 << 20)
        assert large == small
        assert not os.path.exists(f"/proc/{large}")  # noqa: ASYNC240 - no disk
        assert await processes.run("jobs_for_test:keep", 1) != large
        assert processes.statistics() == {"jobs": 3, "started": 2, "idle": 1}


@pytest.mark.full
@pytest.mark.realtime
async def test_idle_children_are_reused_and_later_reduced_to_one(tmp_path, monkeypatch):
    make_module(tmp_path, monkeypatch)
    monkeypatch.setattr("dfs.daemon.job_pool.IDLE_TIMEOUT", 0.2)
    async with WorkerProcesses(count=2) as processes, trio.open_nursery() as tidying:
        pids = []

        async def job():
            pids.append((await processes.run("jobs_for_test:sleepy", 1))[1])

        async with trio.open_nursery() as nursery:
            nursery.start_soon(job)
            nursery.start_soon(job)
            nursery.start_soon(job)
        assert len(set(pids)) == 2
        assert processes.statistics() == {"jobs": 3, "started": 2, "idle": 2}

        def left():
            return {pid for pid in pids if Path(f"/proc/{pid}").exists()}

        assert left() == set(pids)
        tidying.start_soon(processes.tidy)
        with trio.fail_after(30):
            while len(left()) > 1:  # noqa: ASYNC110 - nobody tells when a process has ended
                await trio.sleep(0.01)
        await job()
        assert {pids[3]} == left()
        assert processes.statistics() == {"jobs": 4, "started": 2, "idle": 1}
        tidying.cancel_scope.cancel()


@pytest.mark.full
def test_children_die_with_their_parent(tmp_path, monkeypatch):
    make_module(tmp_path, monkeypatch)
    root = Path(__file__).parents[3]
    code = (
        "import sys, trio\n"
        f"sys.path[:0] = [{str(tmp_path)!r}, {str(root)!r}]\n"
        "from dfs.daemon.job_pool import WorkerProcesses\n"
        "async def main():\n"
        "    p = WorkerProcesses(2)\n"
        "    a = await p.run('jobs_for_test:sleepy', 1)\n"
        "    print(a[1], flush=True)\n"
        "    await p.run('jobs_for_test:hang')\n"
        "trio.run(main)\n"
    )
    parent = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE)
    try:
        child = int(parent.stdout.readline())
        time.sleep(0.1)
    finally:
        parent.kill()
        parent.wait()
        parent.stdout.close()
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        try:
            state = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()[0]
        except FileNotFoundError:
            return
        if state == "Z":  # dead, but not yet reaped by its new parent
            return
        time.sleep(0.05)
    pytest.fail(f"child {child} outlives its parent")


async def test_jobs_run_in_the_simulated_pool(tmp_path, monkeypatch):
    make_module(tmp_path, monkeypatch)
    processes = SimProcesses(Random(1), delay=5)
    start = trio.current_time()
    assert await processes.run("jobs_for_test:add", 1, 2) == 3
    assert trio.current_time() > start
    assert (await processes.run("jobs_for_test:sleepy", [1]))[0] == (1,)
    with pytest.raises(NotFound, match="no such thing"):
        await processes.run("jobs_for_test:fail")
    with pytest.raises(TypeError):
        await processes.run("jobs_for_test:odd")
    processes.fail_next()
    with pytest.raises(DfsError, match="died"):
        await processes.run("jobs_for_test:add", 1, 2)
