"""Quotas through the mount: EDQUOT from the call that adds too much, the quota in `df`.

`sides.cluster` is the cluster that the mount tests share. `errno_of` makes a call and returns its
errno, or 0 if it succeeds.
"""

import errno
import json
import os
import signal
import subprocess
import sys
import time

import pytest

from dfs.fuse.transport import KERNEL, default_transport
from tests.mount.differential import content, create, errno_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.mount
MIB = 1 << 20


@pytest.fixture
def limited(sides):
    """`limited(NAME, *options)`: a new volume made with these options of the command line."""
    made = []

    def make(name, *options, mount=()):
        sides.cluster.dfs("volume", "create", *options, name)
        where = sides.cluster.mount(name, sides.base / f"quota-{name}", *mount)
        made.append(where)
        return where

    yield make
    for where in made:
        sides.cluster.umount(where)
        sides.cluster.mounts.remove(where)


def info(sides, name):
    return json.loads(sides.cluster.dfs("volume", "info", "--json", name).stdout)


@pytest.mark.parametrize("mount", [(), ("--exclusive", "--hard")], ids=["shared", "exclusive"])
def test_the_bytes_of_a_refused_write_are_never_read(limited, mount):
    m = limited(f"refused-{len(mount)}", "--quota-bytes", "64KiB", mount=mount)
    old = b"a" * 50_000
    with open(m / "f", "w+b", buffering=0) as file:
        fd = file.fileno()
        file.write(old)
        os.fsync(fd)
        # The first round alone would pass, because the new mtime drops the pages.
        for offset, length in (0, 1 << 17), (0, 1 << 17), (4096, 70_000), (49_152, 20_000):
            assert errno_of(os.pwrite, fd, b"b" * length, offset) == errno.EDQUOT
            assert os.pread(fd, MIB, 0) == old


def test_appends_after_a_refused_one_overwrite_nothing(sides, limited, request):
    """pyfuse3 does not flag appends, so the mount recognizes them by their offsets."""
    first = limited("refused-append", "--quota-bytes", "2000", mount=["--transport=pyfuse3"])
    second = sides.cluster.mount("refused-append", sides.base / "refused-append")
    request.addfinalizer(lambda: sides.cluster.mounts.remove(second))
    request.addfinalizer(lambda: sides.cluster.umount(second))
    with open(first / "log", "ab", 0) as one, open(second / "log", "ab", 0) as other:
        one.write(b"a")
        os.fsync(one)
        assert errno_of(one.write, bytes(3000)) == errno.EDQUOT
        for _ in range(4):
            one.write(b"a")
            other.write(b"b")
            os.fsync(other)
            os.fsync(one)
    assert sorted(content(second / "log")) == sorted(b"a" * 5 + b"b" * 4)


@pytest.mark.parametrize("mount", [(), ("--exclusive",)], ids=["shared", "exclusive"])
def test_a_write_is_refused_before_it_is_acknowledged(sides, limited, mount):
    """write(2) returns EDQUOT. Data that it accepted is stored by fsync, which never returns
    EDQUOT.
    """
    m = limited(f"q1-{len(mount)}", "--quota-bytes", "4MiB", mount=mount)
    s = os.statvfs(m)
    assert s.f_blocks * s.f_frsize == 4 * MIB
    fd = os.open(m / "f", os.O_CREAT | os.O_RDWR)
    taken = 0
    while not (code := errno_of(os.write, fd, bytes([taken >> 16]) * (1 << 16))):
        taken += 1 << 16
        assert taken <= 4 * MIB
    assert (code, taken) == (errno.EDQUOT, 4 * MIB)
    assert os.statvfs(m).f_bavail == 0
    assert errno_of(os.write, fd, b"x") == errno.EDQUOT
    assert os.pwrite(fd, b"over what is there", 100) == 18
    os.fsync(fd)
    assert errno_of(os.posix_fallocate, fd, 4 * MIB, 1) == errno.EDQUOT
    assert errno_of(create, m / "g", b"x") == errno.EDQUOT
    os.close(fd)
    want = b"".join(bytes([i]) * (1 << 16) for i in range(64))
    want = want[:100] + b"over what is there" + want[118:]
    assert content(m / "f") == want
    df = subprocess.run(
        ["df", "--output=size,used,avail", "-B1", m], capture_output=True, text=True, check=True
    )
    assert df.stdout.split()[-3:] == [str(4 * MIB), str(4 * MIB), "0"]


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.full
def test_deleting_truncating_and_raising_the_quota_allow_writes_again(sides, limited):
    m = limited("q2", "--quota-bytes", "1MiB")
    create(m / "a", bytes(700_000))
    create(m / "b", bytes(300_000))
    assert errno_of(create, m / "no", bytes(100_000)) == errno.EDQUOT
    os.unlink(m / "b")
    create(m / "c", bytes(100_000))
    os.truncate(m / "a", 100_000)
    create(m / "d", bytes(700_000))
    assert errno_of(create, m / "neither", bytes(300_000)) == errno.EDQUOT
    sides.cluster.dfs("volume", "set", "--quota-bytes", "2M", "q2")
    deadline = time.monotonic() + 5
    while errno_of((m / "e").write_bytes, bytes(300_000)):
        assert time.monotonic() < deadline, "the mount has not heard of the new quota"
    assert os.statvfs(m).f_blocks * 4096 == 2 * MIB
    found = info(sides, "q2")
    assert (found["bytes"], found["quota_bytes"], found["quota_files"]) == (
        1_200_000,
        2 * MIB,
        None,
    )
    sides.cluster.dfs("volume", "set", "--quota-bytes", "none", "q2")
    deadline = time.monotonic() + 5
    while errno_of((m / "g").write_bytes, bytes(3 * MIB)):
        assert time.monotonic() < deadline, "the mount has not heard that there is no quota"


@pytest.mark.kernel_transport("pyfuse3 has no fallocate")
@pytest.mark.full
def test_df_du_and_volume_info_agree_on_holes_allocations_and_attributes(sides, limited):
    m = limited("q3", "--quota-bytes", "16MiB")

    def used():
        stats = os.statvfs(m)
        blocks = sum(os.stat(path).st_blocks for path in m.iterdir())
        assert (stats.f_blocks - stats.f_bfree) * stats.f_frsize == blocks * 512
        return blocks * 512

    create(m / "f", bytes(MIB))
    os.truncate(m / "f", 1 << 40)
    assert used() == MIB
    subprocess.run(["fallocate", "--offset", "512K", "--length", "2M", m / "f"], check=True)
    assert used() == 5 * MIB // 2
    subprocess.run(["fallocate", "--punch-hole", "--length", "512K", m / "f"], check=True)
    create(m / "log", b"")
    subprocess.run(["fallocate", "--keep-size", "--length", "3M", m / "log"], check=True)
    assert (used(), os.listxattr(m / "log")) == (5 * MIB, [])
    os.setxattr(m / "f", "user.a", bytes(8192 - len("user.a")))
    assert used() == 5 * MIB + 8192
    subprocess.run(["sync", m], check=True)
    wait_until(lambda: info(sides, "q3")["held_bytes"] == used(), 30, "the commit")
    assert info(sides, "q3")["bytes"] == 1 << 40


MAPPING_WRITER = """
import mmap, os, sys
fd = os.open(sys.argv[1], os.O_CREAT | os.O_RDWR)
os.ftruncate(fd, 1 << 32)
mapping = mmap.mmap(fd, 0)
for n in range(1 << 12):
    mapping[n << 20 : (n + 1) << 20] = bytes([1 + n % 200]) * (1 << 20)
    try:
        mapping.flush()
    except OSError as e:
        print(n, e.errno, flush=True)
"""


@pytest.mark.full
@pytest.mark.both_transports
def test_mapped_pages_are_kept_beyond_the_quota_until_the_writer_gets_sigbus(sides, limited):
    m = limited("q-mapped", "--quota-bytes", "2MiB")
    command = [sys.executable, "-c", MAPPING_WRITER, m / "f"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200, check=False)
    assert done.returncode == -signal.SIGBUS, done.stderr
    reports = [tuple(map(int, line.split())) for line in done.stdout.splitlines()]
    # The writer prints the index of each MiB whose flush fails. The first two fit into the quota.
    assert reports == [(n, errno.EDQUOT) for n in range(2, len(reports) + 2)]
    assert 30 < len(reports) < 64
    with open(m / "f", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        for n in range(len(reports) + 2):
            assert file.read(MIB) == bytes([1 + n]) * MIB


@pytest.mark.full
@pytest.mark.both_transports
@pytest.mark.parametrize(
    "mount", [(), ("--exclusive", "--writeback-cache")], ids=["shared", "cached"]
)
def test_writes_into_a_sparse_file_stop_near_the_quota_and_are_kept(limited, mount):
    m = limited(f"q-bounded-{len(mount)}", "--quota-bytes", "2MiB", mount=mount)
    fd = os.open(m / "f", os.O_CREAT | os.O_RDWR)
    os.ftruncate(fd, 1 << 32)
    written = 0
    while not (code := errno_of(os.pwrite, fd, b"x" * MIB, written)):
        errno_of(os.fsync, fd)  # A program that ignores this error must stop too.
        written += MIB
        assert written < 40 * MIB
    assert code == errno.EDQUOT
    errno_of(os.close, fd)
    with open(m / "f", "rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        assert file.read(written) == b"x" * written


@pytest.mark.full
def test_files_are_counted(sides, limited):
    m = limited("q4", "--quota-files", "11")  # The root directory counts too.
    for i in range(5):
        os.mkdir(m / f"d{i}")
        create(m / f"d{i}" / "f", b"x")
    s = os.statvfs(m)
    assert (s.f_files, s.f_ffree) == (11, 0)
    assert errno_of(os.mkdir, m / "more") == errno.EDQUOT
    assert errno_of(os.symlink, "x", m / "more") == errno.EDQUOT
    assert errno_of(create, m / "more", b"") == errno.EDQUOT
    os.link(m / "d0" / "f", m / "link")  # no new inode
    os.rename(m / "d0" / "f", m / "d1" / "f")
    create(m / "more", b"x")
    assert errno_of(os.mkdir, m / "even more") == errno.EDQUOT


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.full
def test_two_mounts_keep_to_one_quota(sides, limited):
    """They may exceed it by the writes that both had accepted. Those are kept, and later ones fail."""
    m = limited("q5", "--quota-bytes", "1MiB")
    other = sides.cluster.mount("q5", sides.base / "quota-q5-other")
    try:
        fds = [os.open(x / name, os.O_CREAT | os.O_WRONLY) for x, name in ((m, "a"), (other, "b"))]
        accepted = [0, 0]
        for _ in range(40):
            for i, fd in enumerate(fds):
                if not errno_of(os.write, fd, bytes([i]) * (1 << 16)):
                    accepted[i] += 1 << 16
        for fd in fds:
            os.fsync(fd)
            os.close(fd)
        assert MIB <= sum(accepted) <= 2 * MIB
        assert content(other / "a") == bytes(accepted[0])
        assert content(m / "b") == b"\1" * accepted[1]
        for x, name in ((m, "more"), (other, "even more")):
            assert errno_of(create, x / name, b"x") == errno.EDQUOT
    finally:
        sides.cluster.umount(other)
        sides.cluster.mounts.remove(other)


@pytest.mark.full
@pytest.mark.kernel_transport("--writeback-cache needs it")
def test_the_writeback_cache_keeps_what_does_not_fit_and_reports_it_at_fsync(sides):
    sides.cluster.dfs("volume", "create", "--quota-bytes", "1MiB", "q7")
    m = sides.cluster.mount("q7", sides.base / "quota-q7", "--exclusive", "--writeback-cache")
    try:
        create(m / "fits", bytes(500_000))
        fd = os.open(m / "f", os.O_CREAT | os.O_WRONLY)
        os.write(fd, b"x" * MIB)
        assert errno_of(os.fsync, fd) == errno.EDQUOT
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(fd)
        assert content(m / "f") == b"x" * MIB
        assert errno_of(create, m / "closed", b"x") == errno.EDQUOT
        os.unlink(m / "f")
        create(m / "again", bytes(500_000))
        assert content(m / "fits") == content(m / "again") == bytes(500_000)
        # The exclusive mount does not block this.
        sides.cluster.dfs("volume", "set", "--quota-bytes", "3MiB", "q7")
        wait_until(lambda: os.statvfs(m).f_blocks * 4096 == 3 * MIB, 5, "the mount hears of it")
        create(m / "more", bytes(MIB))
        assert info(sides, "q7")["quota_bytes"] == 3 * MIB
    finally:
        sides.cluster.umount(m)
        sides.cluster.mounts.remove(m)


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.full
def test_commands_show_quotas_and_explain_quota_errors(sides):
    bad = sides.cluster.dfs("volume", "create", "--quota-bytes", "lots", "q6", check=False)
    assert (bad.returncode, "500M or 10GiB" in bad.stderr) == (2, True)
    assert sides.cluster.dfs("volume", "set", "q6", check=False).returncode == 2
    sides.cluster.dfs("volume", "create", "--quota-bytes", "1000", "--quota-files", "5", "q6")
    shown = sides.cluster.dfs("volume", "info", "q6").stdout
    assert "1000 B" in shown
    assert "5 inodes" in shown
    big = sides.base / "big"
    big.write_bytes(bytes(2000))
    refused = sides.cluster.refused("put", big, "q6:/big")
    assert "quota" in refused.lower()
    assert "dfs volume set" in refused


def test_a_mounted_directory_shows_and_obeys_its_quota(sides, limited, tmp_path):
    cluster, whole = sides.cluster, limited("q-directory")
    (whole / "team").mkdir()
    with (whole / "team" / "old").open("wb", buffering=0) as old:
        old.write(bytes(MIB))
        os.fsync(old.fileno())  # The statvfs of another mount counts only committed data.
    cluster.dfs("quota", "set", "q-directory:/team", "--bytes", "2MiB", "--files", "10")
    team = cluster.mount("q-directory:/team", sides.base / "quota-team")
    try:
        # A call waits only 2 s for the node that counts the directory, and then shows no usage.
        wait_until(lambda: os.statvfs(team).f_ffree < 10, what="the directory is counted")
        stats = os.statvfs(team)
        assert (stats.f_blocks * stats.f_frsize, stats.f_bfree * stats.f_frsize) == (2 * MIB, MIB)
        assert (stats.f_files, stats.f_ffree) == (10, 9)
        assert errno_of((team / "new").write_bytes, bytes(2 * MIB)) == errno.EDQUOT
    finally:
        cluster.umount(team)
        cluster.mounts.remove(team)
    if default_transport() == KERNEL:  # pyfuse3 does not say which inode is asked about.
        for path in (whole / "team", whole / "team" / "old"):
            assert os.statvfs(path).f_blocks * 4096 == 2 * MIB
        assert os.statvfs(whole).f_blocks * 4096 > 2 * MIB
    assert errno_of(os.rename, whole / "team" / "old", whole / "out") == errno.EXDEV
    (tmp_path / "large").write_bytes(bytes(2 * MIB))
    refused = cluster.dfs("put", tmp_path / "large", "q-directory:/team/", check=False)
    assert "dfs quota set" in refused.stderr
