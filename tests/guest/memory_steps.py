"""Runs in the guest: the memory budget and real OOM kills under cgroup v2.

A container is a cgroup with kubelet's settings, seen from the host's cgroup namespace.
"""

import contextlib
import http.client
import json
import os
import socket
import subprocess
import sys
import time
from pathlib import Path
from random import Random

MIB = 1 << 20
SIZE = 48  # MiB of the file that fills a cache
VOLUME = "memory"
DFS = ["dfs", "--cluster", "/etc/dfs/cluster.json"]
WORK = Path("/run/memory-test")
PODS = Path("/sys/fs/cgroup/pods")
UNITS = Path("/sys/fs/cgroup/system.slice")
# It is exempt from the OOM killer, so the kernel must choose among the processes of dfs.
FILL = """
import ctypes, os, pathlib, sys
events, file = pathlib.Path(sys.argv[1], "memory.events"), ctypes.CDLL(None).memfd_create(b"fill", 0)
for offset in range(0, 1 << 30, 1 << 18):
    if "oom_kill 0" not in events.read_text().splitlines():
        break
    os.posix_fallocate(file, offset, 1 << 18)
"""


def run(*command):
    subprocess.run(command, check=True)


def wait(condition, what, seconds=60):
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(0.25)


def inside(group, adjustment):
    """The prefix of a command that runs in a cgroup."""
    join = f'echo $$ >"$0/cgroup.procs"; echo {adjustment} >/proc/self/oom_score_adj; exec "$@"'
    return "sh", "-ec", join, group


def number(path, name):
    words = path.read_text().split()
    return int(words[words.index(name) + 1])


def processes(group):
    return {Path("/proc", pid) for pid in (group / "cgroup.procs").read_text().split()}


def servers(group):
    found = set()
    for process in processes(group):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a short-lived helper
            if (process / "comm").read_text() == "dfs-serves\n":
                found.add(process)
    return found


def kills_all(group):
    return (group / "memory.oom.group").read_text() == "1\n"


@contextlib.contextmanager
def cgroup(group, limit):
    group.mkdir()
    try:
        (group / "memory.max").write_text(limit)
        yield group
    finally:
        (group / "cgroup.kill").write_text("1")
        wait(lambda: not number(group / "cgroup.events", "populated"), f"the end of {group}")
        group.rmdir()


@contextlib.contextmanager
def container(limit, *command):
    with cgroup(PODS / "container", limit) as group:
        (group / "memory.oom.group").write_text("1")
        main = subprocess.Popen([*inside(group, -997), *command])
        try:
            yield group
        finally:
            main.terminate()
            main.wait(150)


def ask(address, path, **body):
    with contextlib.closing(http.client.HTTPConnection("dfs")) as connection:
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(address))
        connection.request("POST", path, json.dumps(body, default=str))
        response = connection.getresponse()
        assert response.status == 200, response.read()


@contextlib.contextmanager
def attached(address, name):
    ask(address, "/attach", volume=VOLUME, target=WORK / name, wait=120)
    try:
        yield WORK / name
    finally:
        ask(address, "/detach", target=WORK / name)


def blocks():
    filler = Random(1).randbytes(MIB - 1)
    return (bytes([index]) + filler for index in range(SIZE))


def fill_cache(mount):
    with (mount / "large").open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert all(file.read(MIB) == block for block in blocks())


def check_oom_kill(group, *mounts):
    """One kill ends one mount process, and open files keep their unsynced writes."""
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context((m / m.name).open("w+b", buffering=0)) for m in mounts]
        for file in files:
            file.write(b"before ")
        before = servers(group)
        run(*inside(group, -1000), sys.executable, "-Sc", FILL, group)
        for file in files:
            file.write(b"after")
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            assert os.pread(file.fileno(), 99, 0) == b"before after"
    assert number(group / "memory.events", "oom_kill") == 1
    assert len(servers(group) - before) == 1, "the victim was not a mount process"


def check_budget(group, mount, neighbor):
    """A cache follows the container's limit, and the memory that other pods leave."""

    def heap():
        (mount / "large").open("rb").close()  # an idle mount would shrink anyway
        return max(number(server / "status", "RssAnon:") for server in servers(group)) >> 10

    (mount / "large").touch()
    idle = heap()

    def is_small():
        return heap() < idle + SIZE * 2 // 3

    with (mount / "large").open("wb") as file:
        file.writelines(blocks())
        file.flush()
        os.fsync(file.fileno())
    fill_cache(mount)
    wait(is_small, "a small cache under a low limit", 15)
    print(f"MiB of the mount process: {idle} when idle, {heap()} under a low limit")
    (group / "memory.max").write_text("512M")
    time.sleep(2)
    fill_cache(mount)
    time.sleep(7)  # longer than a peak counts as demand
    print(f"{heap()} under a high limit")
    assert not is_small(), "the control: with enough memory, the cache keeps the file"
    free = int((PODS / "memory.max").read_text()) - int((PODS / "memory.current").read_text())
    ballast = Path("/dev/shm/ballast")
    run(*inside(neighbor, 0), "fallocate", "-l", str(free - 32 * MIB), ballast)
    try:
        wait(is_small, "a small cache on a full node", 15)
        print(f"{heap()} on a full node")
    finally:
        ballast.unlink()
    time.sleep(2)
    assert not number(PODS / "memory.events", "oom_kill")


def mounts_pod():
    address, ready = WORK / "socket", WORK / "ready"
    command = [*DFS, "mount-service", "--container", "--socket", address, "--ready-file", ready]
    command += ["--state", WORK / "state", "--secrets", WORK / "secrets"]
    with cgroup(PODS / "neighbor", "max") as neighbor, container("200M", *command) as group:
        (neighbor / "memory.oom.group").write_text("1")
        wait(ready.exists, "the mount service")
        assert not kills_all(group)
        scores = [int((process / "oom_score_adj").read_text()) for process in processes(group)]
        assert (scores.count(-1000), set(scores)) == (1, {-1000, -997})
        with attached(address, "busy") as busy, attached(address, "quiet") as quiet:
            check_budget(group, busy, neighbor)
            (group / "memory.oom.group").write_text("1")  # as the runtime does in an update
            wait(lambda: not kills_all(group), "the setting after an update", 5)
            fill_cache(busy)
            check_oom_kill(group, busy, quiet)
        assert kills_all(neighbor)


@contextlib.contextmanager
def single_mount(name, *variables):
    (mount := WORK / name).mkdir()
    command = "env", *variables, *DFS, "mount", "--foreground", "--survive", VOLUME, mount
    with container("256M", *command) as group:
        wait(mount.is_mount, "the mount")
        yield group, mount


def mount_default_pod():
    variables = "DFS_OWN_CGROUP=1", f"DFS_MEMORY_LEDGER={WORK}/ledger"
    with single_mount("default", *variables) as (group, mount):
        check_oom_kill(group, mount)


def control():
    """In a cgroup that dfs does not own, the setting stays, and the same check fails."""
    with single_mount("control") as (group, mount):
        try:
            check_oom_kill(group, mount)
        except OSError as e:
            print(f"as expected: {e}")
        else:
            raise AssertionError("the open file has survived a group kill")
        assert number(group / "memory.events", "oom_group_kill")
    run("umount", "-c", "-i", "-l", mount)


@contextlib.contextmanager
def limited(unit):
    run("systemctl", "set-property", "--runtime", unit, "MemoryMax=512M")
    try:
        yield next(UNITS.rglob(unit))
        run("systemctl", "is-active", unit)
    finally:
        run("systemctl", "set-property", "--runtime", unit, "MemoryMax=infinity")


def mount_unit():
    run("systemctl", "start", unit := f"dfs-mount@{VOLUME}.service")
    with limited(unit) as group:
        check_oom_kill(group, Path("/mnt/dfs", VOLUME))
    run("systemctl", "stop", unit)


def mount_service_unit():
    run("systemctl", "start", unit := "dfs-mounts.service")
    with limited(unit) as group, attached("/run/dfs/mounts.sock", "docker") as mount:
        fill_cache(mount)
        check_oom_kill(group, mount)


def main():
    run(*DFS, "volume", "create", VOLUME)
    WORK.mkdir()
    with cgroup(PODS, "1G"):
        (PODS / "cgroup.subtree_control").write_text("+memory")
        for step in (mounts_pod, mount_default_pod, mount_unit, mount_service_unit, control):
            step()
            print(f"passed: {step.__name__}")
    run(*DFS, "volume", "delete", "--force", "--yes", VOLUME)


if __name__ == "__main__":
    main()
