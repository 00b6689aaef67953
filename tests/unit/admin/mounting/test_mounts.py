"""Unmounting without a kernel: the errors when a mount process fails or does not exit."""

import os
import signal
import subprocess
import sys
import time
import venv
from pathlib import Path
from unittest import mock

import pytest

from dfs.admin.local import ClusterDir
from dfs.admin.mounting import mounts, unmount
from dfs.errors import ConfigError, DfsError
from dfs.mounts import serving
from dfs.system.vfs.mountinfo import MountEntry as Mounted


def show_processes(monkeypatch, pids, mount_point):
    for module in (unmount, serving):
        monkeypatch.setattr(module, "pids", lambda: pids)
        monkeypatch.setattr(module, "mount_point", mount_point)


class Mount:
    """A mount process, and an `umount` that makes it log a message and exit."""

    def __init__(self, path, monkeypatch, logged, ends=True):
        self.path, self.commands = path / "m", path / "commands"
        self.mounted = Mounted("0:45", str(self.path), "fuse.dfs", "dfs:v", 77, 1)
        self.log = path / "mount.log"
        self.log.write_text("error: of the mount before\nserving\n")
        with self.log.open("a") as stderr:
            self.process = subprocess.Popen(
                [sys.executable, "-c", "input()"], stdin=subprocess.PIPE, stderr=stderr
            )
        (path / "logged").write_text(logged)
        umount = path / "umount"
        umount.write_text(
            f"#!/bin/sh\necho $LC_ALL: $* >>{self.commands}\n"
            + (f"cat {path}/logged >>{self.log}; kill {self.process.pid}\n" if ends else "")
        )
        umount.chmod(0o755)
        monkeypatch.setenv("PATH", str(path), prepend=":")
        show_processes(monkeypatch, [self.process.pid], self.mount_point)
        monkeypatch.setattr(unmount, "canonical", lambda path: path)
        monkeypatch.setattr(unmount, "mounts_at", lambda _: [self.mounted])

    def mount_point(self, _pid):
        return None if self.process.poll() is not None else str(self.path)

    def close(self):
        self.process.kill()
        self.process.communicate()


@pytest.fixture
def mount(tmp_path, monkeypatch):
    made = []

    def make(*args, **kw):
        made.append(Mount(tmp_path, monkeypatch, *args, **kw))
        return made[-1]

    yield make
    for m in made:
        m.close()


def test_unmount_reports_uncommitted_data(mount):
    m = mount("flushing\nerror: no space left: 3 of 3; make room\n")
    with pytest.raises(DfsError, match="is unmounted, but its last writes did not reach"):
        unmount.unmount(m.path)
    assert m.commands.read_text() == f"C: -c -i {m.path}\n"


@pytest.mark.parametrize("logged", ["unmounted\n", "", "error: of a flush\nunmounted\n"])
def test_a_clean_unmount_ignores_errors_of_an_earlier_mount(mount, logged):
    unmount.unmount(mount(logged).path)


def test_a_detached_mount_with_open_files_is_not_waited_for(mount, monkeypatch, capsys):
    monkeypatch.setattr(unmount, "LAZY_TIMEOUT", 0.1)
    m = mount("", ends=False)
    began = time.monotonic()
    unmount.unmount(m.path, lazy=True)
    assert time.monotonic() - began < 10
    assert f"is detached; process {m.process.pid} keeps committing" in capsys.readouterr().err
    monkeypatch.setattr(unmount, "TIMEOUT", 0.1)
    with pytest.raises(DfsError, match=r"its process .* does not exit"):
        unmount.unmount(m.path)


def test_a_stopped_process_is_not_waited_for(mount):
    m = mount("", ends=False)
    m.process.send_signal(signal.SIGSTOP)
    with pytest.raises(DfsError, match=f"resume it with `kill -CONT {m.process.pid}`"):
        unmount.unmount(m.path)


def test_a_slow_unmount_reports_progress_and_times_out(mount, monkeypatch, capsys):
    monkeypatch.setattr(unmount, "REPORT_AFTER", 0.0)
    monkeypatch.setattr(unmount, "TIMEOUT", 0.3)
    m = mount("", ends=False)
    with pytest.raises(DfsError, match="does not exit"):
        unmount.unmount(m.path)
    assert "to commit its writes" in capsys.readouterr().err


def test_nothing_to_unmount(tmp_path):
    with pytest.raises(ConfigError, match="nothing is mounted on"):
        unmount.unmount(tmp_path)


def test_nothing_to_upgrade(tmp_path):
    with pytest.raises(ConfigError, match="no dfs mount process serves"):
        mounts.upgrade_mount(tmp_path)


def test_a_foreign_mount_is_named_and_left_alone(monkeypatch):
    monkeypatch.setattr(subprocess, "Popen", None)
    with pytest.raises(
        ConfigError, match=r"not a dfs volume, but proc \(proc\): unmount it with `umount /proc`"
    ):
        unmount.unmount(Path("/proc"))
    with pytest.raises(
        ConfigError, match=r"proc \(proc\) mounted on it already: run `umount /proc`"
    ):
        mounts.check_mount_point(Path("/proc"))


def test_a_previously_detached_mount_is_not_waited_for(mount, monkeypatch):
    m = mount("")
    show_processes(
        monkeypatch, [1, m.process.pid], lambda pid: str(m.path) if pid == 1 else m.mount_point(pid)
    )
    unmount.unmount(m.path)


def test_only_the_oldest_logs_of_ended_mounts_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(mounts, "KEPT_LOGS", 2)
    directory = ClusterDir(tmp_path)
    directory.run.mkdir()
    directory.log.mkdir()
    (directory.run / "mount-in.use.pid").touch()
    old = ["other.log", "mount-in.use.log", "mount-own-pid-file.log"]
    new = ["mount-b.log.1", "mount-b.log", "mount-a.log"]
    for age, name in enumerate([*old, "mount-z.z.log.1", "mount-z.z.log", *new]):
        (directory.log / name).touch()
        os.utime(directory.log / name, (age, age))

    def launch(_process, _arguments, ready, _variables):
        os.write(ready, b"ready\n")
        return running

    command = ["sh", "-c", "echo; read _", "-m", "fuse", tmp_path / "elsewhere"]
    with (
        (directory.log / old[-1]).open("ab") as log,
        subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log
        ) as running,
    ):
        running.stdout.readline()
        mounts.start_mount(tmp_path / "cluster.json", "v", tmp_path / "mnt", [], launch=launch)
    assert {log.name for log in directory.log.iterdir()} == {*old, *new}


def test_a_failed_upgrade_leaves_the_supervisor_with_its_own_installation(tmp_path, monkeypatch):
    venv.create(tmp_path / "old", symlinks=True)
    (packages,) = tmp_path.glob("old/lib/python*/site-packages")
    script = (
        "import signal, subprocess, sys; signal.signal(signal.SIGUSR1, signal.SIG_IGN); print()\n"
        "for _ in sys.stdin: subprocess.run([sys.executable, '-c', 'import sys; print(sys.prefix)'])"
    )
    command = [tmp_path / "old/bin/python", "-uc", script, "--survive"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as supervisor:

        def environment_of_a_new_child():
            os.write(supervisor.stdin.fileno(), b"\n")
            return os.fsdecode(supervisor.stdout.readline()).strip()

        supervisor.stdout.readline()
        monkeypatch.setattr(mounts, "visible_server", lambda _: supervisor.pid)
        monkeypatch.setattr(mounts, "servers_of", lambda _: [1])
        with pytest.raises(DfsError, match="no new process took over"):
            mounts.upgrade_mount(tmp_path)
        assert (packages / "dfs_upgrade_hook.pth").exists()
        assert environment_of_a_new_child() == str(tmp_path / "old")
        # After Ctrl-C, the supervisor still starts the new process.
        monkeypatch.setattr(mounts, "_wait_for_successor", mock.Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            mounts.upgrade_mount(tmp_path)
        assert environment_of_a_new_child() == sys.prefix
