"""Programs that take turns on several mounts see one file system."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from dfs.fuse import transport
from dfs.fuse.cache.validity import SHORT
from tests.mount.survivingmount import servers_of
from tests.support.clusters.localcluster import LocalCluster
from tests.support.clusters.meteredmount import acquire_read_lease, acquire_write_leases, promptly
from tests.support.release_trees import unpack
from tests.turns.run import OPTIONS, taking_turns

pytestmark = pytest.mark.mount


@pytest.mark.full
@pytest.mark.parametrize(
    "seeds", [pytest.param([1], marks=pytest.mark.both_transports), [2, 3, 4]], ids=str
)
def test_random_programs_on_three_mounts_see_what_they_see_on_ext4(sides, seeds):
    survives = transport.default_transport() == transport.KERNEL
    options = OPTIONS if survives else [["--xattrs"]] * 3
    with taking_turns(sides.cluster, f"turns{seeds[0]}", options) as turns:
        for seed in seeds:
            assert turns.round(seed) is None
        assert turns.leases


@pytest.mark.full
def test_random_programs_in_shared_directories_see_what_they_see_on_ext4(sides):
    with taking_turns(sides.cluster, "oplocks", [["--xattrs"]] * 3) as turns:
        assert turns.round(6, turns=20, shared=True) is None
        assert turns.oplocks > 0


@pytest.mark.full
def test_the_comparison_finds_the_stale_names_of_release_0_3(tmp_path, tmp_path_factory):
    cluster = LocalCluster(tmp_path, nodes=1)
    cluster.env |= {"PYTHONPATH": str(unpack("c120a5b", tmp_path_factory)), "PYTHONSAFEPATH": "1"}
    try:
        with taking_turns(cluster.init().up(), "old") as turns:
            assert "but dfs gives" in next(filter(None, map(turns.round, range(1, 5))), "")
    finally:
        cluster.destroy()


@pytest.mark.full
@pytest.mark.kernel_transport("pyfuse3 lists attributes, and so waits for the holder")
def test_programs_that_wait_for_a_hung_mount_delay_no_work_in_other_directories(sides):
    with taking_turns(sides.cluster, "hung", [[], []]) as turns, ThreadPoolExecutor(100) as pool:
        hung, live = turns.mounts
        (hung / "theirs").mkdir()
        (live / "ours").mkdir()
        acquire_write_leases((hung, "theirs"), (live, "ours"))

        def work():
            (live / "ours" / "file").write_text("data")
            (live / "ours" / "file").rename(live / "file")
            return sorted(os.listdir(live.path))

        os.kill(hung.server, signal.SIGSTOP)
        try:
            waiting = [pool.submit((live / f"theirs/{n}").exists) for n in range(100)]
            time.sleep(0.5)
            assert promptly(work) == [["file", "ours", "theirs"]]
            assert not any(each.done() for each in waiting)
        finally:
            os.kill(hung.server, signal.SIGCONT)
        assert not any(each.result() for each in waiting)


@pytest.mark.full
def test_a_directory_that_is_already_open_shows_the_last_change_of_another_mount(sides):
    with taking_turns(sides.cluster, "held", [[], []]) as turns:
        writer, reader = turns.mounts
        directory = os.open(reader.path, os.O_RDONLY)
        try:
            for n in range(20):
                (writer / str(n)).touch()
                assert len(os.listdir(directory)) == n + 1
                writer.path.chmod(0o700 + n)
                assert os.fstat(directory).st_mode & 0o777 == 0o700 + n
        finally:
            os.close(directory)


@pytest.mark.full
@pytest.mark.kernel_transport("--survive ignores the transport")
@pytest.mark.parametrize("lease", ["read", "write"])
def test_the_successor_of_a_killed_mount_process_uses_no_stale_name(sides, lease):
    with taking_turns(sides.cluster, f"killed-{lease}", [["--survive"], []]) as turns:
        survivor, other = turns.mounts
        (other / "elsewhere").mkdir()
        (other / "top" / "run").mkdir(parents=True)
        (other / "top" / "run" / "file").touch()
        if lease == "read":
            acquire_read_lease(survivor, "top/run/file")
        else:
            acquire_write_leases((survivor, "top"), (other, "elsewhere"))
        serving = servers_of(survivor.pid)[-1]
        time.sleep(SHORT)  # The next lookups then get the full validity.
        assert (survivor / "top" / "run" / "file").exists()
        os.kill(serving, signal.SIGKILL)
        (other / "top" / "run").rename(other / "top" / "archived")
        assert not (survivor / "top" / "run" / "file").exists()


@pytest.mark.full
def test_the_parent_of_an_open_directory_follows_a_move_by_another_mount(sides):
    with taking_turns(sides.cluster, "moved", [[], []]) as turns:
        mover, user = turns.mounts
        (mover / "0" / "a" / "b").mkdir(parents=True)
        directory = os.open(user / "0" / "a" / "b", os.O_RDONLY)
        try:
            for n in range(1, 6):
                (mover / str(n)).mkdir()
                (mover / f"{n - 1}/a").rename(mover / f"{n}/a")
                os.mkdir("../../made", dir_fd=directory)
                assert (mover / f"{n}/made").exists()
        finally:
            os.close(directory)


@pytest.mark.full
def test_a_busy_directory_has_the_permissions_that_another_mount_has_just_set(sides):
    with taking_turns(sides.cluster, "busy", [[], []]) as turns, ThreadPoolExecutor(3) as pool:
        owner, user = turns.mounts
        directory, done = os.open(user.path, os.O_RDONLY), threading.Event()

        def keep_busy():
            while not done.wait(0.001):
                os.fstat(directory)

        busy = [pool.submit(keep_busy) for _ in range(3)]
        try:
            os.setresuid(99, 0, 0)  # access(2) checks for the real user.
            for allowed in [False, True] * 60:
                owner.path.chmod(0o755 if allowed else 0o700)
                assert os.access(f"/proc/self/fd/{directory}", os.R_OK) == allowed
        finally:
            os.setresuid(0, 0, 0)
            done.set()
            wait(busy)
            os.close(directory)


@pytest.mark.full
@pytest.mark.kernel_transport("--survive ignores the transport")
def test_the_successor_of_a_killed_mount_process_corrects_the_parents_of_open_directories(sides):
    with taking_turns(sides.cluster, "inherited", [["--survive"], []]) as turns:
        survivor, mover = turns.mounts
        for path in ("old/before", "old/after", "new/marker"):
            (mover / path).mkdir(parents=True)
        opened = [os.open(survivor / "old" / name, os.O_RDONLY) for name in ("before", "after")]
        try:
            (mover / "old/before").rename(mover / "new/before")
            os.kill(servers_of(survivor.pid)[-1], signal.SIGKILL)
            os.listdir(opened[1])
            (mover / "old/after").rename(mover / "new/after")
            assert [os.access("../marker", os.F_OK, dir_fd=fd) for fd in opened] == [True, True]
        finally:
            for fd in opened:
                os.close(fd)
