"""A mount that loses its write lease, its locks or its process."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from dfs.mounts.serving import fence_at, servers_of, serving
from dfs.system.vfs.mountinfo import mounts_at
from tests.support.clusters.localcluster import free_ports, mount_process, wait_gone
from tests.support.waiting import wait_until
from tests.support.workloads.lostlocks import losing_locks, opened

pytestmark = [pytest.mark.mount, pytest.mark.full]

KERNEL = tuple(map(int, os.uname().release.split(".")[:2]))


def mount_with_lease(cluster, where, volume, *options):
    """Mount a new volume; returns the ID of the process and the path of its log."""
    cluster.dfs("volume", "create", volume)
    cluster.mount(volume, where, *options)
    log = cluster.dir / "log" / f"mount-{volume}.log"
    for i in range(12):
        (where / f"work{i}").write_text("work")
    wait_until(lambda: "acquired the write lease" in log.read_text(), what="the lease")
    return int((cluster.dir / "run" / f"mount-{volume}.pid").read_text()), log


def assert_fails(*calls):
    for call in calls:
        with pytest.raises(OSError, match="Input/output"):
            call()


def write_before_a_pause(cluster, where, server, name):
    """Write a file that cannot be committed, and stop the mount process."""
    subprocess.run(["sync", where], check=True)
    for node in cluster.nodes:
        cluster.kill(node, ["metadata"])
    for each in ("alone", name):
        (where / each).write_text("ours")
    os.kill(server, signal.SIGSTOP)


def conflicts(cluster):
    """The mounts that `dfs health` names, by code."""
    checks = json.loads(cluster.dfs("health", "--json", check=False).stdout)["checks"]
    return {each["code"]: str(each["details"]) for each in checks if "MOUNT_" in each["code"]}


def test_health_names_a_program_that_a_restarted_mount_has_left_behind(cluster, tmp_path):
    where = tmp_path / "unit"
    cluster.env["DFS_CLIENT_NOTE"] = str(tmp_path / "client")  # as in dfs-mount@.service
    cluster.dfs("volume", "create", "v")
    cluster.mount("v", where)
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, cwd=where) as program:
        (server,) = serving(where)
        os.kill(server, signal.SIGKILL)
        wait_gone(server)
        subprocess.run(["umount", "-l", where], check=True)
        cluster.mount("v", where)
        wait_until(lambda: f"process {program.pid} (cat)" in str(conflicts(cluster)), interval=1)
    wait_until(lambda: not conflicts(cluster), interval=1)


def test_a_paused_mount_without_a_conflict_applies_everything(cluster, tmp_path):
    one = tmp_path / "one"
    server = mount_process(mount_with_lease(cluster, one, "v")[0])
    write_before_a_pause(cluster, one, server, "second")
    try:
        cluster.up()
        two = cluster.mount("v", tmp_path / "two")
        (two / "other").write_text("theirs")
    finally:
        os.kill(server, signal.SIGCONT)
    assert (one / "alone").read_text() == (two / "second").read_text() == "ours"
    assert "mounted on it already" in cluster.refused("mount", "v", one)
    cluster.umount(one)


@pytest.mark.kernel_transport("--survive needs it")
def test_an_exclusive_mount_outlasts_a_reader_and_exits_with_77_after_a_writer(cluster, tmp_path):
    where = tmp_path / "database"
    where.mkdir()
    log = tmp_path / "mount.log"
    cluster.dfs("volume", "create", "v")
    command = [sys.executable, "-m", "dfs.cli.main", "--cluster", cluster.dir, "mount", "v", where]
    command += ["--foreground", "--exclusive", "--survive", "--hard"]

    def has_lease():
        (where / "file").write_text("ours")
        return "acquired the write lease" in log.read_text()

    def during_a_pause(*arguments, then):
        (server,) = servers_of(process.pid)
        os.kill(server, signal.SIGSTOP)
        try:
            cluster.dfs(*arguments)
        finally:
            os.kill(server, then)

    with log.open("w") as output, subprocess.Popen(command, stderr=output) as process:
        try:
            wait_until(where.is_mount, 120, "the mount")
            wait_until(has_lease, what="the lease")
            subprocess.run(["sync", where / "file", where], check=True)
            during_a_pause("ls", "v:/", then=signal.SIGKILL)
            (where / "file").rename(where / "renamed")
            during_a_pause("mkdir", "v:/theirs", then=signal.SIGCONT)
            assert process.wait(120) == 77
        finally:
            process.terminate()
    assert "another client has opened volume v for writing" in log.read_text()


def test_a_conflict_saves_the_files_and_fences_the_mount_across_processes(cluster, tmp_path):
    one = tmp_path / "one"
    supervisor, log = mount_with_lease(cluster, one, "v", "--survive")
    (server,) = servers_of(supervisor)
    write_before_a_pause(cluster, one, server, "both")
    try:
        cluster.up()
        two = cluster.mount("v", tmp_path / "two")
        (two / "both").write_text("theirs")
    finally:
        os.kill(server, signal.SIGCONT)
    wait_until(lambda: fence_at(one), what="the fence")
    assert_fails((one / "alone").read_text, (one / "work0").stat)
    assert (two / "both").read_text() == "theirs"
    assert not (two / "alone").exists()
    saved = {path.name: path.read_text() for path in two.glob("lost+found/*/*")}
    assert saved == {"alone": "ours", "both": "ours"}
    assert "lost changes to /both (saved as /lost+found/" in log.read_text()

    os.kill(server, signal.SIGKILL)
    wait_gone(server)
    assert_fails(partial((one / "both").write_text, "again"))
    assert "is fenced" in cluster.refused("mount", "--upgrade", "v", one)
    message = cluster.refused("umount", one, timeout=20)
    for part in (
        "another client",
        "/both (saved as /lost+found/",
        "mount or open the volume again",
    ):
        assert part in message
    assert not mounts_at(one)
    wait_gone(supervisor)


@pytest.mark.kernel_transport("with pyfuse3, the cluster does not hold the locks")
def test_a_mount_that_lost_a_lock_fails_every_call_until_one_command_replaces_it(cluster, tmp_path):
    """The four mounts share one pause, because each pause takes 15 s."""
    port = free_ports(1)
    options = {
        "plain": ("--metrics", port, "--no-survive", "--soft"),
        "survive": ("--survive",),
        "unmounted": (),
        "reopen": ("--after-conflict", "reopen"),
    }
    cluster.dfs("volume", "create", "v")
    other = cluster.mount("v", tmp_path / "other")
    mounts = {name: cluster.mount("v", tmp_path / name, *flags) for name, flags in options.items()}
    plain, survive, unmounted, reopen = mounts.values()
    (other / "data").write_text("cached")
    with contextlib.ExitStack() as stack:
        files = {each: stack.enter_context(opened(each / "data")) for each in mounts.values()}
        directory = stack.enter_context(opened(plain))
        mapper = stack.enter_context(map_file(survive / "data"))
        (server,) = servers_of(*serving(survive))
        os.kill(server, signal.SIGKILL)  # Its successor does not know what the kernel has cached.
        wait_gone(server)
        for file in files.values():
            assert os.pread(file, 6, 0) == b"cached"
        assert os.listdir(directory) == ["data"]
        assert read_mapping(mapper) == "cached"

        with losing_locks(mounts.values(), other):
            wait_until(lambda: all(map(fence_at, (plain, survive, unmounted))), what="the fences")
            wait_until(lambda: len(conflicts(cluster)) == 2, what="both health checks")
        for where in (plain, survive):
            file = files[where]
            assert_fails(partial(os.pread, file, 6, 0), partial(os.fstat, file), where.stat)
            assert_fails((where / "data").read_text, (where / "absent").stat)
            assert_fails(partial(os.statvfs, where), partial(os.listdir, where))
        wait_until(lambda: not read_mapping(mapper), what="the invalidation of the mapping")
        assert mapper.wait(20) == -signal.SIGBUS
        assert_fails(partial(os.listdir, directory), partial(os.pread, files[reopen], 6, 0))
        assert (reopen / "data").read_text() == "cached"
        assert f"mount {plain} on" in conflicts(cluster)["MOUNT_FENCED"]
        assert f"mount {reopen} on" in conflicts(cluster)["MOUNT_CONFLICT"]
        assert "the mount is fenced" in fetch(port, "healthz")
        assert "dfs_mount_fenced 1" in fetch(port, "metrics")

        assert "`dfs mount` replaces it" in cluster.refused("umount", unmounted, timeout=20)
        assert "one of its locks" in cluster.refused("umount", "--lazy", unmounted, timeout=20)
        for where in (plain, survive):
            with never_bare(where):
                result = cluster.dfs("mount", "v", where, *options[where.name])
            assert "one of its locks" in result.stderr
            assert f"process {os.getpid()} " in result.stderr
            assert len(mounts_at(where)) == 1
            assert (where / "data").read_text() == "cached"
            assert_fails(partial(os.pread, files[where], 6, 0))
        wait_until(lambda: "dfs_mount_fenced 0" in fetch(port, "metrics"), what="the new metrics")
        wait_until(lambda: "MOUNT_FENCED" not in conflicts(cluster), what="the end of the check")
        cluster.dfs("mount", "--upgrade", "v", survive)
        cluster.umount(survive)
    wait_until(lambda: len(serving(plain)) == 1, what="the exit of the fenced process")
    cluster.dfs("umount", "--force", plain)
    assert not mounts_at(plain)
    assert "one of its locks" in cluster.refused("umount", reopen)


def map_file(path):
    """Start a process that maps a file, for `read_mapping`."""
    script = (
        "import mmap, os, sys\n"
        "data = mmap.mmap(os.open(sys.argv[1], os.O_RDONLY), 0, prot=mmap.PROT_READ)\n"
        "for _ in sys.stdin: print(data[:].decode(), flush=True)"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    mapper = subprocess.Popen([sys.executable, "-Sc", script, path], text=True, **pipes)
    assert read_mapping(mapper)
    return mapper


def read_mapping(mapper):
    print(file=mapper.stdin, flush=True)
    return mapper.stdout.readline().strip()


def fetch(port, page):
    """The body of a response with any status, or "" if nothing listens."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=10)) as server:
        try:
            server.request("GET", f"/{page}")
        except ConnectionRefusedError:
            return ""
        return server.getresponse().read().decode()


@contextlib.contextmanager
def never_bare(where):
    """Check that a program which writes all the time reaches no local directory."""
    local = where.parent.stat().st_dev
    devices = set()
    done = threading.Event()

    def write():
        while not done.wait(0.0005):
            with contextlib.suppress(OSError), (where / "attempt").open("w") as file:
                devices.add(os.fstat(file.fileno()).st_dev)

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        writing.result()
    assert local not in devices or KERNEL < (6, 5)


def test_a_durable_close_survives_the_mount_process(cluster, tmp_path):
    for volume, options in (("shared", ()), ("exclusive", ("--exclusive",))):
        pid, _ = mount_with_lease(cluster, tmp_path / volume, volume, "--durable-close", *options)
        (tmp_path / volume / "last").write_text("closed")
        os.kill(pid, signal.SIGKILL)
        wait_gone(pid)
        again = cluster.mount(volume, tmp_path / f"{volume}-again")
        assert (again / "last").read_text() == "closed"
