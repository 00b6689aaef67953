"""The real kernel on the in-memory cluster: what programs see of the FUSE adapter."""

import contextlib
import errno
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import pytest

from dfs.client.posix import acl
from dfs.errors import ConfigError
from dfs.fuse.kernel import mounting
from dfs.system.vfs.mountinfo import has_block_device, mounts, mounts_at
from tests.mount.differential import raises, user
from tests.mount.fakeprocess import FakeMount
from tests.mount.fuse_device import OPEN_DEVICE
from tests.support.hosts.kernelcaches import drop_caches
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
HERE = Path(__file__).parent


USER = 65534  # the user `nobody`; fusermount3 needs a user with a name


@pytest.fixture
def of_a_user():
    """A directory in which that user may mount."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as where:
        point = Path(where) / "m"
        point.mkdir()
        os.chown(where, USER, USER)
        os.chown(point, USER, USER)
        yield point


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize("transport", ["kernel", "pyfuse3"])
def test_the_mount_of_an_ordinary_user_is_closed_to_other_users(of_a_user, monkeypatch, transport):
    monkeypatch.setenv("DFS_FUSE_TRANSPORT", transport)
    within = ["unshare", "--mount", "sh", "-ec", OPEN_DEVICE, "sh"]
    m = FakeMount(of_a_user, f"user={USER}", within=within)
    enter = ["nsenter", "--mount", "-t", str(m.process.pid)]
    try:
        me = ["setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups"]
        m.other("write", "a", "hi")  # the volume's root belongs to root
        script = "until [ -e $0/a ]; do sleep 0.1; done; cat $0/a; ! echo > $0/new"
        done = subprocess.run(
            [*enter, *me, "sh", "-ec", script, m.path], capture_output=True, timeout=30
        )
        assert (done.returncode, done.stdout) == (0, b"hi"), done.stderr
        done = subprocess.run([*enter, "ls", m.path], capture_output=True)
        assert b"Permission denied" in done.stderr
        (there,) = [mount for mount in mounts(m.process.pid) if mount.point == str(m.path)]
        assert (there.kind, there.source) == ("fuse.dfs", "dfs:fake")
        m.process.terminate()
        assert m.process.wait(20) == 0, m.log.read_text()
    finally:
        m.close()


def test_a_user_who_cannot_mount_gets_the_reason():
    with pytest.raises(ConfigError, match=r"^cannot mount on /none: fusermount3: .*No such file"):
        mounting._mount_by_helper("/none", ["ro"])


def sh(cwd, script, timeout=60):
    done = subprocess.run(
        ["bash", "-euc", script], cwd=cwd, capture_output=True, text=True, timeout=timeout
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout.split()


def test_common_shell_commands_work(mount):
    m = mount()
    out = sh(
        m.path,
        """
        echo hi > a; cat a; mkdir -p d/e; mv a d/e/b; ln -s d/e/b l; cat l; ln d/e/b hard
        stat -c %h hard; rm d/e/b; cat hard; ls -a | tr '\\n' ' '; ls -a d
        ( ! rmdir d 2>/dev/null ); rmdir d/e d
        seq 1 100000 > big; wc -l < big; md5sum < big; seq 1 100000 | md5sum
        cp big copy; cmp big copy; truncate -s 5 copy; cat copy; echo
        rm -r *; ls | wc -l
        """,
    )
    assert out[:3] == ["hi", "hi", "2"]
    assert out[3] == "hi"
    assert out[4:8] == [".", "..", "d", "hard"]
    assert out[8:12] == ["l", ".", "..", "e"]
    assert out[12] == "100000"
    assert out[13] == out[15]
    assert out[-1] == "0"
    assert m.unmount() == 0


@pytest.mark.full
@pytest.mark.both_transports
def test_errors_are_those_of_linux(mount):
    m = mount()
    p = m.path
    (p / "d").mkdir()
    (p / "d" / "f").write_text("x")
    raises(errno.EEXIST, os.mkdir, p / "d")
    raises(errno.ENOTEMPTY, os.rmdir, p / "d")
    raises(errno.ENOTDIR, os.rmdir, p / "d" / "f")
    raises(errno.EISDIR, os.unlink, p / "d")
    raises(errno.ENOENT, os.unlink, p / "none")
    raises(errno.EINVAL, os.rename, p / "d", p / "d" / "in")
    raises(errno.ENAMETOOLONG, os.mkdir, p / ("x" * 256))
    raises(errno.EEXIST, os.open, p / "d" / "f", os.O_CREAT | os.O_EXCL)
    raises(errno.EPERM, os.link, p / "d", p / "e")
    raises(errno.ENOTDIR, os.stat, p / "d" / "f" / "g")


@pytest.mark.full
@pytest.mark.both_transports
def test_a_deleted_file_lives_until_it_is_closed(mount):
    m = mount()
    with (m.path / "f").open("w+b") as f:
        f.write(b"x" * 100_000)
        f.flush()
        (m.path / "f").unlink()
        f.seek(50_000)
        assert f.read() == b"x" * 50_000
        assert os.fstat(f.fileno()).st_nlink == 0
    assert list(m.path.iterdir()) == []
    assert m.unmount() == 0


@pytest.mark.full
@pytest.mark.both_transports
def test_times_and_modes_are_updated(mount):
    m = mount()
    f = m.path / "f"
    f.write_text("x")
    f.chmod(0o640)
    os.chown(f, 12, 34)
    os.utime(f, ns=(1_000_000_001, 2_000_000_002))
    s = f.stat()
    assert (s.st_mode & 0o7777, s.st_uid, s.st_gid) == (0o640, 12, 34)
    assert (s.st_atime_ns, s.st_mtime_ns) == (1_000_000_001, 2_000_000_002)
    f.chmod(0o6755)
    with f.open("r+") as opened:
        os.setresuid(-1, 65534, -1)
        try:
            opened.write("y")
            opened.flush()
        finally:
            os.setresuid(-1, 0, -1)
    assert f.stat().st_mode & 0o7777 == 0o755  # a non-root user wrote
    os.utime(f)
    assert abs(f.stat().st_mtime - time.time()) < 5  # noqa: TID251 - the kernel's clock


@pytest.mark.full
def test_a_large_directory_is_listed_and_emptied(mount):
    m = mount()
    names = {f"name{n}" for n in range(500)}
    for name in names:
        (m.path / name).touch()
    assert {e.name for e in os.scandir(m.path)} == names
    found = set()
    with os.scandir(m.path) as entries:  # removing while listing
        for entry in entries:
            found.add(entry.name)
            Path(entry.path).unlink()
    assert found == names
    assert list(m.path.iterdir()) == []
    assert m.unmount() == 0


@pytest.mark.full
@pytest.mark.both_transports
def test_changes_by_another_client_are_visible(mount):
    m = mount()
    f = m.path / "f"
    f.write_text("old")
    assert f.read_text() == "old"
    assert m.other("read", "f") == "old"  # close here, open there
    for n in range(10):
        assert m.other("write", "f", "new" * (n + 1)) == "ok"
        assert f.read_text() == "new" * (n + 1)  # close there, open here: no waiting
    m.other("rename", "f", "g")
    deadline = time.monotonic() + 5
    while f.exists():
        assert time.monotonic() < deadline
        time.sleep(0.02)
    assert (m.path / "g").read_text() == "new" * 10
    m.other("write", "h", "x")
    m.other("unlink", "g")
    deadline = time.monotonic() + 5
    while sorted(os.listdir(m.path)) != ["h"]:
        assert time.monotonic() < deadline
        time.sleep(0.02)


@pytest.mark.full
@pytest.mark.both_transports
def test_reads_of_a_constantly_rewritten_small_file_are_never_stale(mount):
    """Data that is pushed to the kernel at an open is never older than the kernel's cache.

    A read during a write may see the start of one version and the rest of the next, because Linux
    copies cached pages without a lock (as on ext4 and tmpfs). No other mixture is allowed.
    """
    m = mount()
    paths = [m.path / f"f{i}" for i in range(4)]
    done = dict.fromkeys(paths, 0)
    stop, wrong, reads = threading.Event(), [], []

    def body(n):
        return b"%08d" % n * 375  # numbers of eight bytes: no copy stops within one

    def write(path):
        n = 0
        while not stop.is_set():
            n += 1
            fd = os.open(path, os.O_WRONLY | os.O_CREAT)
            os.pwrite(fd, body(n), 0)
            os.close(fd)
            done[path] = n

    def read():
        while not stop.is_set():
            for path in paths:
                least = done[path]
                with path.open("rb", buffering=0) as f:
                    content = f.read(8192)
                most = done[path] + 1  # this write may be in progress
                reads.append(path)
                seen = {int(content[i : i + 8]) for i in range(0, len(content), 8)}
                if len(content) != 3000 or min(seen) < least or max(seen) > most:
                    wrong.append((path, least, len(content), sorted(seen)))
            if len(reads) % 40 == 0:  # the kernel forgets pages and inodes: they are pushed again
                drop_caches(m.path)

    for path in paths:
        path.write_bytes(body(0))
    threads = [threading.Thread(target=write, args=(path,)) for path in paths[:3]]
    threads += [threading.Thread(target=read) for _ in range(2)]
    for thread in threads:
        thread.start()
    time.sleep(4)
    try:
        wait_until(lambda: len(reads) > 100, 60, "a hundred reads")
    finally:
        stop.set()
    for thread in threads:
        thread.join(60)
    assert wrong == []
    for path in paths:
        assert m.other("read", path.name) == body(done[path]).decode()
        assert path.read_bytes() == body(done[path])


@pytest.mark.full
@pytest.mark.both_transports
def test_a_file_replaced_elsewhere_is_found_by_its_name(mount):
    m = mount()
    (m.path / "f").write_text("one")
    m.other("write", "tmp", "two")
    m.other("rename", "tmp", "f")
    assert (m.path / "f").read_text() == "two"  # ESTALE makes the kernel look again


@pytest.mark.full
@pytest.mark.both_transports
def test_names_in_a_directory_removed_elsewhere_are_gone_and_not_stale(mount):
    """This holds for every way to reach it, as when `rm -rf` has it open while another client
    cleans up.
    """
    m = mount()
    d = m.path / "d"
    d.mkdir()
    fd = os.open(d, os.O_DIRECTORY)
    with contextlib.chdir(d):
        assert m.other("rmdir", "d") == "ok"
        for name, how in (("x", {"dir_fd": fd}), ("x", {}), (d / "x", {})):
            raises(errno.ENOENT, lambda: os.unlink(name, **how))  # noqa: B023 - called at once
            raises(errno.ENOENT, lambda: os.rmdir(name, **how))  # noqa: B023
            raises(errno.ENOENT, lambda: os.mkdir(name, **how))  # noqa: B023
            raises(errno.ENOENT, lambda: os.stat(name, **how))  # noqa: B023
            raises(errno.ENOENT, lambda: os.chmod(name, 0o700, **how))  # noqa: B023
            raises(errno.ENOENT, lambda: os.open(name, os.O_RDONLY, **how))  # noqa: B023
        raises(errno.ENOENT, os.rename, "x", m.path / "y")
        assert os.listdir(fd) == []  # as on ext4
    os.close(fd)


@pytest.mark.full
@pytest.mark.both_transports
def test_a_directory_replaced_elsewhere_is_found_by_its_name(mount):
    m = mount()
    (m.path / "d").mkdir()
    for n in range(10):
        assert os.listdir(m.path / "d") == []
        assert m.other("rmdir", "d") == "ok"
        assert m.other("mkdir", "d") == "ok"
        (m.path / "d" / "x").touch()
        assert os.listdir(m.path / "d") == ["x"], n
        (m.path / "d" / "x").unlink()


@pytest.mark.full
@pytest.mark.both_transports
def test_a_write_error_comes_at_fsync_and_the_data_can_still_be_saved(mount):
    m = mount()
    with (m.path / "f").open("wb", buffering=0) as f:
        m.other("break")
        f.write(b"x" * 50_000)
        raises(errno.EIO, os.fsync, f.fileno())
        m.other("repair")
        os.fsync(f.fileno())
    assert (m.path / "f").read_bytes() == b"x" * 50_000


@pytest.mark.full
@pytest.mark.both_transports
def test_a_write_behind_error_is_reported_once_by_the_next_call(mount):
    m = mount()
    size = 50_000
    fds = {
        how: os.open(m.path / how, os.O_CREAT | os.O_RDWR) for how in ("write", "fsync", "close")
    }
    m.other("break")
    for fd in fds.values():
        os.write(fd, b"x" * size)
    time.sleep(2)  # it was tried a second after the write
    raises(errno.EIO, os.write, fds["write"], b"not taken")
    raises(errno.EIO, os.fsync, fds["fsync"])
    raises(errno.EIO, os.close, fds["close"])
    m.other("repair")
    fds["close"] = os.open(m.path / "close", os.O_RDWR)
    raises(errno.EIO, os.fsync, fds["close"])  # as by `sync FILE` after a shell's redirection
    for how, fd in fds.items():
        os.fsync(fd)
        os.close(fd)
        # A program cannot repeat a close, so its failure is final.
        assert (m.path / how).read_bytes() == (b"" if how == "close" else b"x" * size)


@pytest.mark.full
@pytest.mark.both_transports
def test_without_a_quorum_calls_end_with_eio_and_work_again_later(mount):
    m = mount()
    (m.path / "f").write_text("x")
    m.other("split")
    time.sleep(2.5)
    began = time.monotonic()
    raises(errno.EIO, os.mkdir, m.path / "d")
    raises(errno.EIO, os.listdir, m.path)
    assert time.monotonic() - began < 15
    m.other("join")
    deadline = time.monotonic() + 10
    while True:
        try:
            (m.path / "d").mkdir(exist_ok=True)
            break
        except OSError:
            assert time.monotonic() < deadline
    assert sorted(os.listdir(m.path)) == ["d", "f"]


@pytest.mark.full
@pytest.mark.both_transports
def test_a_bug_in_a_handler_gives_eio_and_the_mount_keeps_working(mount):
    m = mount()
    os.symlink("target", m.path / "l")
    m.other("boom")
    raises(errno.EIO, os.readlink, m.path / "l")
    (m.path / "f").write_text("still here")
    assert "Traceback" in m.log.read_text()


@pytest.mark.full
@pytest.mark.both_transports
def test_a_quota_limits_writes_and_shows_in_statfs(mount):
    m = mount("quota")
    stats = os.statvfs(m.path)
    assert stats.f_blocks * stats.f_frsize == 1 << 20
    with (m.path / "f").open("wb", buffering=0) as f:
        assert f.write(bytes(2 << 20)) == 1 << 20  # the first part of it was taken
        raises(errno.EDQUOT, f.write, b"x")
        os.fsync(f.fileno())
        assert os.fstat(f.fileno()).st_size == 1 << 20
        f.truncate(0)
    (m.path / "f").write_bytes(bytes(100_000))
    stats = os.statvfs(m.path)
    assert (1 << 20) - stats.f_bfree * stats.f_frsize == pytest.approx(100_000, abs=8192)


@pytest.mark.full
@pytest.mark.both_transports
def test_extended_attributes_work_when_enabled(mount):
    m = mount("xattrs")
    f = m.path / "f"
    f.touch()
    os.setxattr(f, "user.a", b"1")
    assert os.getxattr(f, "user.a") == b"1"
    assert os.listxattr(f) == ["user.a"]
    os.removexattr(f, "user.a")
    raises(errno.ENODATA, os.getxattr, f, "user.a")


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize("make", [Path.mkdir, Path.touch])
def test_setting_an_acl_from_outside_the_group_clears_set_group_id(mount, make):
    """chmod has the same effect, but there the kernel clears the bit itself."""
    path = mount("acls").path / "x"
    make(path)
    os.chown(path, 4001, 5000)
    plain = acl.encode([(acl.USER_OBJ, 7, 0), (acl.GROUP_OBJ, 5, 0), (acl.OTHER, 5, 0)])
    for who, groups, left in ((0, (), 0o2755), (4001, (5000,), 0o2755), (4001, (5001,), 0o755)):
        path.chmod(0o2755)
        with contextlib.chdir(path.parent), user(who, groups=groups):
            os.setxattr("x", acl.ACCESS, plain)
        assert path.stat().st_mode & 0o7777 == left, (who, groups)


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize("size", [4, 4096, 100_000])
def test_an_access_time_is_new_as_soon_as_the_file_was_read(mount, size):
    f = mount().path / "f"
    f.write_bytes(b"x" * size)
    before = f.stat().st_atime_ns
    assert len(f.read_bytes()) == size
    after = f.stat().st_atime_ns
    assert after > before
    assert len(f.read_bytes()) == size
    assert f.stat().st_atime_ns == after  # it is newer than the last change


@pytest.mark.full
@pytest.mark.both_transports
def test_sigterm_commits_written_data_and_unmounts(mount):
    m = mount()
    fd = os.open(m.path / "f", os.O_CREAT | os.O_WRONLY)
    os.write(fd, b"x" * 10_000)
    m.process.send_signal(signal.SIGTERM)
    assert m.line() == "saved 10000 open 1"
    raises(errno.ENOTCONN, os.close, fd)
    assert m.process.wait(20) == 0
    assert not os.path.ismount(m.path)


@pytest.mark.full
def test_further_stop_signals_do_not_cut_the_unmount_short(mount):
    """systemd sends SIGTERM and SIGHUP to a session, and a supervisor adds its own SIGTERM."""
    m = mount()
    for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGHUP, signal.SIGCONT):
        m.process.send_signal(number)
    assert m.process.wait(20) == 0


@pytest.mark.full
@pytest.mark.both_transports
def test_a_stop_request_during_mounting_leaves_no_dead_mount(tmp_path):
    command = [sys.executable, HERE / "fakemount.py", tmp_path, "unwanted"]
    environment = {**os.environ, "PYTHONPATH": str(HERE.parents[1])}
    done = subprocess.run(command, stdin=subprocess.DEVNULL, env=environment, timeout=20)
    try:
        assert mounts_at(tmp_path) == []
        assert done.returncode == 0
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=False, capture_output=True)


@pytest.mark.full
@pytest.mark.both_transports
def test_parallel_writers_keep_their_data(mount):
    m = mount()
    failures = []

    def write(n):
        try:
            for i in range(20):
                f = m.path / f"{n}_{i}"
                f.write_bytes(bytes([n]) * (i * 5000))
                assert f.read_bytes() == bytes([n]) * (i * 5000)
        except (OSError, AssertionError) as e:
            failures.append(e)

    threads = [threading.Thread(target=write, args=(n,)) for n in range(8)]
    for t in threads:
        t.start()
    for t in threads:
        t.join()
    assert not failures
    assert len(os.listdir(m.path)) == 160
    assert m.unmount() == 0


@pytest.mark.full
@pytest.mark.both_transports
def test_the_read_ahead_of_the_kernel_is_raised(mount):
    m = mount()
    device = mounts_at(m.path)[0].device
    name = f"{device}-fuseblk" if has_block_device(device) else device
    assert Path(f"/sys/class/bdi/{name}/read_ahead_kb").read_text().strip() == "768"
