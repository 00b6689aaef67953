"""The memory of a mount and its nodes does not grow with the number of files that they have seen."""

import json
import mmap
import os
import platform
import statistics
import subprocess
import sys
import time
from pathlib import Path

import pytest

from dfs.system.vfs.mountinfo import mounts_at
from tests.support import syscalls
from tests.support.clusters.localcluster import ROOT, LocalCluster, mount_process
from tests.support.clusters.meteredmount import MeteredMount
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.mount, pytest.mark.full]
MIB = 1 << 20
PRUNES = tuple(map(int, platform.release().split("-")[0].split(".")[:2])) >= (6, 18)
# The mount is busy while its helper remounts it. `unmount` still requires that the mount ends.
AFTER_REMOUNT = "--lazy"

FILES = """
import os, sys
top, first, last, act = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4]
for n in range(first, last):
    name = f"{top}/f{n:06d}"
    if act == "make":
        with open(name, "xb") as f:
            f.write(b"%d" % n)
    elif act == "read":
        with open(name, "rb") as f:
            assert f.read() == b"%d" % n, name
    elif act == "remove":
        os.unlink(name)
"""


def files(top, first, last, act):
    """Make, read or remove files, in a process that may hang without us hanging."""
    command = [sys.executable, "-c", FILES, top, str(first), str(last), act]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr


def held(m):
    """(bytes, budget) of the table of a mount, and how many inodes the kernel was asked to forget."""
    return tuple(map(int, m.other("held").split()))


@pytest.mark.parametrize("flags", [(), ("deaf",)], ids=["this kernel", "before 6.18"])
def test_the_kernel_forgets_only_unused_inodes(mount, flags):
    m = mount("few", *flags)
    before = mounts_at(m.path)
    sub = m.path / "sub"
    sub.mkdir()
    files(sub, 0, 1, "make")
    with subprocess.Popen(
        ["sh", "-c", "exec 3< f000000; read line; pwd -P; readlink /proc/self/fd/3; cat <&3"],
        cwd=sub,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as watcher:
        files(m.path, 0, 800, "make")
        wait_until(lambda: held(m)[0] <= 1.2 * held(m)[1], 30, "the kernel forgets")
        assert held(m)[2] > 400 if PRUNES and not flags else held(m)[2] == 0
        assert mounts_at(m.path) == before
        # A process keeps its working directory and its open file.
        output, _ = watcher.communicate("go\n", timeout=20)
        assert output.split() == [os.fspath(sub), os.fspath(sub / "f000000"), "0"]
    files(m.path, 0, 800, "read")
    assert len(os.listdir(m.path)) == 801
    assert (m.unmount() if PRUNES and not flags else m.unmount(AFTER_REMOUNT)) == 0


def test_a_kernel_without_prune_support_is_asked_only_once(mount):
    m = mount("few", "deaf")
    files(m.path, 0, 500, "make")
    assert held(m)[2] == 0
    files(m.path, 0, 500, "read")
    files(m.path, 0, 500, "remove")
    assert os.listdir(m.path) == []
    assert m.log.read_text().count("cannot be asked to evict inodes") == 1
    assert m.unmount(AFTER_REMOUNT) == 0


@pytest.mark.kernel_transport("pyfuse3 delivers no locks")
def test_a_kernel_without_prune_support_still_gets_new_sizes_after_a_lock(mount):
    m = mount("few", "deaf")
    files(m.path, 0, 300, "make")
    wait_until(lambda: "cannot be asked" in m.log.read_text(), 30, "the kernel refuses to prune")
    (m.path / "log").write_text("one")
    with (m.path / "log").open("r+b", buffering=0) as log:
        assert m.other("append", "log", "-two") == m.other("rename", "log", "moved") == "ok"
        m.other("hear")
        subprocess.run(["flock", m.path / "lock", "true"], check=True)
        syscalls.pwritev(log.fileno(), [b"-three"], -1, syscalls.RWF_APPEND)
        os.fsync(log)
    assert m.other("read", "moved") == "one-two-three"


def test_a_remount_keeps_the_flags_of_the_mount_and_of_its_file_system(mount):
    def line():
        return next(x for x in Path("/proc/mounts").read_text().splitlines() if f" {m.path} " in x)

    m = mount()
    subprocess.run(["mount", "-i", "-o", "remount,ro,sync,lazytime,noexec", m.path], check=True)
    before, visitor = line(), [sys.executable, "-m", "dfs.fuse.processes.remount"]
    subprocess.run([*visitor, m.path, mounts_at(m.path)[-1].device], check=True)
    assert line() == before
    assert " ro,sync," in before


OLD_KERNEL = """
from dfs.fuse.cache import inodes, invalidator
inodes.InodeTable.__init__.__defaults__ = (48 << 10, None)
def refuse(*_):
    raise OSError(22, "Invalid argument")
invalidator.Invalidator.__init__.__kwdefaults__["prune"] = refuse
"""


@pytest.mark.slow
def test_a_remount_keeps_the_dirty_pages_of_an_exclusive_mount(cluster, tmp_path):
    cluster.dfs("volume", "create", "v")
    (tmp_path / "sitecustomize.py").write_text(OLD_KERNEL)
    cluster.env["PYTHONPATH"] = f"{tmp_path}:{ROOT}"
    m = MeteredMount(
        cluster, "v", tmp_path / "mnt", "--exclusive", "--writeback-cache", "--survive"
    )
    (m / "mapped").write_bytes(b"......")
    with (m / "mapped").open("r+b") as file:
        pages = mmap.mmap(file.fileno(), 0)
    with pages, (m / "open").open("wb", buffering=0) as file:
        pages[:3] = b"one"
        file.write(b"before ")
        files(m.path, 0, 300, "make")
        wait_until(lambda: m.metric("inodes") < 200, 60, "the kernel forgets")
        file.write(b"after")
        pages[3:] = b"two"
    files(m.path, 0, 300, "read")
    m.umount()
    assert cluster.dfs("cat", "v:/open").stdout == "before after"
    assert cluster.dfs("cat", "v:/mapped").stdout == "onetwo"


def resident(pid):
    """Bytes of memory that a process has."""
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def pids(cluster):
    """The processes of a cluster by name."""
    found = {p.stem: int(p.read_text()) for p in (cluster.dir / "run").glob("*.pid")}
    assert len(found) == 7, found
    return found


@pytest.mark.slow
def test_memory_does_not_grow_with_files_that_come_and_go(tmp_path):
    """24 rounds of 2,500 files of 4 KiB cause 15 checkpoints and fill the small caches.

    A leak of a KiB for each file would be 22 MiB between the thirds that are compared.
    """
    cluster = LocalCluster(tmp_path).init().up()
    try:
        cluster.dfs("volume", "create", "soak")
        mnt = cluster.mount("soak", tmp_path / "mnt")
        sizes = []
        content = bytes(range(256)) * 16
        for n in range(24):
            top = mnt / f"d{n}"
            top.mkdir()
            for i in range(2500):
                (top / f"f{i}").write_bytes(content)
            assert all((top / name).read_bytes() == content for name in os.listdir(top))
            subprocess.run(["rm", "-r", top], check=True, timeout=120)
            sizes.append({name: resident(pid) for name, pid in pids(cluster).items()})
        for name in sizes[0]:
            middle = statistics.median(s[name] for s in sizes[8:16])
            late = statistics.median(s[name] for s in sizes[16:])
            assert late < middle + 20 * MIB, [s[name] // MIB for s in sizes]
            assert late < 300 * MIB, [s[name] // MIB for s in sizes]
    finally:
        cluster.destroy()


@pytest.mark.slow
def test_a_walk_of_many_files_costs_a_mount_little(tmp_path):
    """50,000 files: a twentieth of a million, and of the 500 MiB that a mount may take for those."""
    cluster = LocalCluster(tmp_path).init().up()
    try:
        cluster.dfs("volume", "create", "many")
        mnt = cluster.mount("many", tmp_path / "mnt")
        for n in range(50):
            top = mnt / f"d{n}"
            top.mkdir()
            files(top, 0, 1000, "make")
        # Half of the memory now holds the journal since the last checkpoint, so force a checkpoint.
        (mnt / "large").mkdir()
        for n in range(5000):
            (mnt / "large" / f"f{n}").write_bytes(bytes(4096))
        deadline = time.monotonic() + 60
        while checkpoint(cluster) == 0:
            assert time.monotonic() < deadline, "no checkpoint"
            time.sleep(1)
        cluster.umount(mnt)
        cluster.mount("many", mnt)
        (mount_pid,) = (pid for name, pid in pids(cluster).items() if name.startswith("mount"))
        mount_pid = mount_process(mount_pid)
        before = resident(mount_pid)
        found = 0
        for top in mnt.iterdir():
            with os.scandir(top) as entries:
                for entry in entries:
                    assert entry.stat().st_size >= 1
                    found += 1
        assert found == 55_000
        took = resident(mount_pid) - before
        assert took < 64 * MIB, took // MIB  # of tree nodes, at most; and 270 bytes an inode
    finally:
        cluster.destroy()


def checkpoint(cluster):
    """The entry up to which the volume's tree holds everything."""
    return json.loads(cluster.dfs("volume", "info", "many", "--json").stdout)["checkpoint"]
