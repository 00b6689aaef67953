"""Mounts that outlive their processes: faults that come at a bad moment, or two at once."""

import contextlib
import os
import signal
import socket
import time
from pathlib import Path

import pytest

from dfs.system import linux
from dfs.system.vfs.mountinfo import mounts_at
from tests.mount.survivingmount import Mount
from tests.support.clusters.localcluster import free_ports, wait_gone
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.mount,
    pytest.mark.kernel_transport("always speaks the protocol itself"),
    pytest.mark.full,
]


def test_a_successor_serves_although_its_metrics_port_was_taken(sides):
    address = ("127.0.0.1", free_ports(1))
    mount = Mount(sides, "port-taken", f"--metrics={address[1]}")
    (mount.where / "file").write_text("kept")
    server = mount.server()
    waiting = [
        mount.supervisor,
        *(set(children(mount.supervisor)) | set(children(server))) - {server},
    ]
    try:
        for pid in waiting:
            os.kill(pid, signal.SIGSTOP)
        os.kill(server, signal.SIGKILL)
        wait_until(lambda: not is_listening(address), what="the port is free")
        taken = socket.create_server(address)
    finally:
        for pid in waiting:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)
    with taken:
        wait_until(lambda: "metrics port" in mount.log.read_text(), what="the successor warns")
        assert (mount.where / "file").read_text() == "kept"
    wait_until(lambda: is_listening(address), what="the successor serves its metrics")


def is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0


def test_a_stop_request_during_a_restart_commits_first(sides):
    """The process that had the data was killed a moment before."""
    mount = Mount(sides, "ends-late")
    server = mount.server()
    file = os.open(mount.where / "file", os.O_CREAT | os.O_WRONLY)
    os.write(file, b"x" * 200_000)
    os.kill(server, signal.SIGKILL)
    os.kill(mount.supervisor, signal.SIGTERM)
    wait_gone(mount.supervisor, 60)
    with contextlib.suppress(OSError):  # the mount is gone
        os.close(file)
    assert mounts_at(mount.where) == []
    assert len(sides.cluster.dfs("cat", "ends-late:/file").stdout) == 200_000


def test_uncommitted_data_survives_a_kill_after_the_unmount(sides):
    """An unmount detaches the mount at once, possibly with much data still to commit."""
    mount = Mount(sides, "unmounted")
    server = mount.server()
    (mount.where / "before").write_text("x")
    with open(mount.where / "file", "wb", buffering=0) as file:
        file.write(b"x" * 200_000)
        os.kill(server, signal.SIGSTOP)
        linux.detach_mount(mount.where)  # not by a process of ours: it would wait to close the file
        os.kill(server, signal.SIGKILL)
    wait_gone(mount.supervisor, 60)
    assert len(sides.cluster.dfs("cat", "unmounted:/file").stdout) == 200_000


def children(pid):
    """The descendants of a process."""
    found = []
    for task in Path(f"/proc/{pid}/task").iterdir():
        for child in map(int, (task / "children").read_text().split()):
            found += [child, *children(child)]
    return found


def test_a_mount_survives_killing_all_processes_but_the_supervisor(sides):
    """A kill by name or the OOM killer can do this."""
    mount = Mount(sides, "all-killed")
    sides.cluster.dfs("mount", "--upgrade", "all-killed", mount.where)  # It then has a spare too.
    with open(mount.where / "file", "w+b", buffering=0) as file:
        for _ in range(3):
            server = mount.server()
            wait_until(lambda: len(children(mount.supervisor)) > 1, what="there is a spare process")
            file.write(b"x")
            for pid in children(mount.supervisor):
                with contextlib.suppress(ProcessLookupError):  # some end with others
                    os.kill(pid, signal.SIGKILL)
            wait_gone(server)
        assert os.pread(file.fileno(), 99, 0) == b"xxx"
    before = len(os.listdir(f"/proc/{mount.supervisor}/fd"))
    assert before < 16  # descriptors


def test_a_file_that_is_written_again_and_again_is_kept(sides):
    """Only the last bytes are to be committed, but each write is to be kept until then."""
    mount = Mount(sides, "rewritten")
    data = os.urandom(1 << 20)
    with open(mount.where / "file", "w+b", buffering=0) as file:
        end = time.monotonic() + 2
        while time.monotonic() < end:
            os.pwrite(file.fileno(), data, 0)
        os.pwrite(file.fileno(), b"last", 0)
        mount.kill()
        assert os.pread(file.fileno(), 4, 0) == b"last"
        os.fsync(file.fileno())
    assert "would lose data" not in mount.log.read_text()


BUG = """
import signal
import socket
def fail(*_):
    import trio
    def bug():
        raise RuntimeError("a bug")
    trio.lowlevel.current_trio_token().run_sync_soon(bug)
signal.signal(signal.SIGUSR2, fail)
"""


def test_a_mount_survives_a_bug_and_a_failed_upgrade(sides, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(BUG)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    monkeypatch.setitem(sides.cluster.env, "PYTHONPATH", path)
    mount = Mount(sides, "has-a-bug")
    server = mount.server()
    with open(mount.where / "file", "w+b", buffering=0) as file:
        file.write(b"before")
        os.kill(server, signal.SIGUSR2)
        wait_gone(server)
        file.write(b" and after")
        os.fsync(file.fileno())
        assert os.pread(file.fileno(), 99, 0) == b"before and after"
    assert "the supervisor will start a new mount process" in mount.log.read_text()
    assert "lost changes" not in mount.log.read_text()

    # The version that is installed now cannot even be started.
    (tmp_path / "sitecustomize.py").write_text("import os; os._exit(3)")
    server = mount.server()
    os.kill(mount.supervisor, signal.SIGUSR1)
    wait_until(lambda: "mount process is kept" in mount.log.read_text(), what="it is given up")
    assert mount.server() == server
    (tmp_path / "sitecustomize.py").unlink()
    sides.cluster.dfs("mount", "--upgrade", "has-a-bug", mount.where)
    assert mount.server() != server


# The data of a write selects when the process dies: after it reads the request, just before or
# after it records the data, or when the write is complete.
DEADLY = """
import os, sys
if "fuse" in " ".join(sys.orig_argv):
    from dfs.fuse.kernel.requests import RequestDecoder
    from dfs.fuse.survive.handoff_log import HandoffLog
    def die(when, data):
        if bytes(data).endswith(when.encode()) and not os.path.exists(f"{HERE}/{when}"):
            os.mkdir(f"{HERE}/{when}")
            os.kill(os.getpid(), 9)
    def put(self, kind, number, *parts, put=HandoffLog.put):
        if kind == 1:
            die("before", parts[-1])
        put(self, kind, number, *parts)
        if kind == 1:
            die("after", parts[-1])
    async def write(self, head, body, write=RequestDecoder.write):
        data = bytes(body)
        die("read", data)
        answer = await write(self, head, body)
        die("done", data)
        return answer
    def write_nowait(self, head, body, write=RequestDecoder.write_nowait):
        die("read", body)
        if answer := write(self, head, body):
            die("done", body)
        return answer
    HERE, HandoffLog.put, RequestDecoder.write = os.path.dirname(__file__), put, write
    RequestDecoder.write_nowait = write_nowait
"""


@pytest.mark.parametrize("mounts", [1, 2])
def test_an_unanswered_append_is_applied_once(sides, tmp_path, monkeypatch, mounts):
    (tmp_path / "sitecustomize.py").write_text(DEADLY)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    monkeypatch.setitem(sides.cluster.env, "PYTHONPATH", path)
    volume = f"appended-once-{mounts}"
    mount = Mount(sides, volume)
    if mounts == 2:  # then the commit chooses the offset of an append
        sides.mount(volume, which=1)
    moments = ("read", "before", "after", "done")
    with open(mount.where / "log", "ab", buffering=0) as log:
        for when in moments:
            log.write(b"<")
            assert log.write(when.encode()) == len(when)
            assert (tmp_path / when).exists()
            log.write(b">")
    assert (mount.where / "log").read_text() == "<read><before><after><done>"


def test_a_successor_outwaits_the_lease_of_a_stopped_mount(sides, tmp_path):
    mount = Mount(sides, "outwaits")
    other = Mount.at(sides, "outwaits", tmp_path)
    server, holder = mount.server(), other.server()
    try:
        (other.where / "busy").mkdir()
        os.kill(server, signal.SIGSTOP)
        for i in range(120):  # enough for the lease on `/`, the only one that blocks a new session
            (other.where / str(i)).mkdir()
            time.sleep(0.05)
        # The holder stops after the kill, so its lease lasts for more than `RESTART_TIMEOUT`.
        os.kill(mount.supervisor, signal.SIGSTOP)
        os.kill(server, signal.SIGKILL)
        time.sleep(3)
        os.kill(holder, signal.SIGSTOP)
        began = time.monotonic()
        os.kill(mount.supervisor, signal.SIGCONT)
        (mount.where / "after").mkdir()
        assert time.monotonic() - began > 12, "the successor did not have to wait"
    finally:
        os.kill(holder, signal.SIGCONT)
        sides.cluster.dfs("umount", other.where, check=False)


# This hook stops the first successor before it recovers the logged changes.
STALLED = """
import os, signal, sys
if "fuse" in " ".join(sys.orig_argv):
    from dfs.fuse.survive.change_log import LoggedChanges
    async def restore(self, fs, last_commit, *args, restore=LoggedChanges.restore, **options):
        if last_commit and not os.path.lexists(NOTE):
            os.symlink(str(os.getpid()), NOTE)
            os.kill(os.getpid(), signal.SIGSTOP)
            await fs.session.refresh()
        return await restore(self, fs, last_commit, *args, **options)
    NOTE, LoggedChanges.restore = os.path.dirname(__file__) + "/stalled", restore
"""


def test_a_reader_does_not_end_an_exclusive_mount_in_its_recovery(sides, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(STALLED)
    path = os.pathsep.join(filter(None, [str(tmp_path), os.environ.get("PYTHONPATH")]))
    monkeypatch.setitem(sides.cluster.env, "PYTHONPATH", path)
    mount = Mount(sides, "stalled", "--exclusive")
    server = mount.server()
    for number in range(40):
        (mount.where / str(number)).write_text("kept")
        time.sleep(0.05)
    os.kill(server, signal.SIGKILL)
    wait_until((tmp_path / "stalled").is_symlink, what="the successor")
    successor = int((tmp_path / "stalled").readlink().name)
    try:
        sides.cluster.dfs("ls", "stalled:/")
    finally:
        os.kill(successor, signal.SIGCONT)
    assert mount.server() != successor
    assert [file.read_text() for file in mount.where.iterdir()] == ["kept"] * 40
