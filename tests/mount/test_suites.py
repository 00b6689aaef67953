"""Common file system test programs on real mounts: fio, stress-ng, dbench, SQLite, Git and others.

After each program, the volume must be intact, and the mount must have logged no error and be within
its memory limit. The complete set takes minutes and needs --slow; a sample runs without it.
"""

import contextlib
import hashlib
import itertools
import os
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from dfs.mounts.serving import servers_of
from tests.support.clusters.block_checks import check_file_system
from tests.support.clusters.block_volumes import supervisor_of
from tests.support.clusters.localcluster import mount_process
from tests.support.hosts.kernelcaches import sync_mount
from tests.support.plugins.needs import require

pytestmark = [pytest.mark.mount, pytest.mark.full]

SHARED, EXCLUSIVE = ("suites",), ("suites-x", "--exclusive")
EVERYTHING = ("suites-a", "--xattrs", "--acls")
EXT4, XFS = ("suites-ext4",), ("suites-xfs",)
FS_TYPES = {EXT4: "ext4", XFS: "xfs"}  # of the block volumes
ON_BLOCKS = [
    pytest.mark.needs("mkfs.xfs"),
    pytest.mark.kernel_transport("an image mount has no other"),
]
BLOCKS = [pytest.param(kind, marks=ON_BLOCKS) for kind in FS_TYPES]
MEMORY = 512 << 10  # KiB per mount: its caches, its dirty data limit and a margin

_numbers = itertools.count()


class Place:
    """A fresh directory on a mount, and its mount."""

    def __init__(self, sides, volume, *options, params=None):
        self.cluster = sides.cluster
        self.volume = volume
        self.options = options
        self.mount = sides.mount(volume, *options, params=params)
        self.path = self.mount / f"p{next(_numbers)}"
        self.path.mkdir()
        self.log = self.cluster.dir / "log" / f"mount-{volume}.log"
        self._log_offset = self.log.stat().st_size

    @property
    def pid(self):
        return int((self.cluster.dir / "run" / f"mount-{self.volume}.pid").read_text())

    def memory(self):
        """Resident KiB of the mount's process."""
        status = Path(f"/proc/{mount_process(self.pid)}/status").read_text()
        return int(re.search(r"VmRSS:\s+(\d+)", status)[1])

    def check(self):
        """Assert that the mount and the volume are healthy."""
        shutil.rmtree(self.path)
        with self.log.open() as log:
            log.seek(self._log_offset)
            bad = [line for line in log if re.search(r"Traceback|ERROR|WARNING", line)]
        assert bad == []
        assert self.memory() < MEMORY
        assert "sound" in self.cluster.dfs("fsck", self.volume).stdout


class BlockPlace(Place):
    """The same on a block volume, whose file system must pass its own check too."""

    def __init__(self, sides, volume, fs_type):
        super().__init__(sides, volume, params={"block": fs_type, "quota_bytes": "4GiB"})
        self._sides = sides
        self._fs_type = fs_type

    @property
    def pid(self):
        (server,) = servers_of(super().pid)
        return server

    def check(self):
        assert self.memory() < MEMORY
        self._sides.umount(self.volume)
        self.check_file_system()  # while it has the program's files
        self.path = self._sides.mount(self.volume) / self.path.name
        super().check()

    def check_file_system(self):
        directory = self._sides.base / f"check{next(_numbers)}"
        check_file_system(self.cluster, self.volume, self._fs_type, directory)


def _kind(options):
    if options in FS_TYPES:
        return FS_TYPES[options]
    return "exclusive" if options == EXCLUSIVE else "shared" if options == SHARED else "everything"


@pytest.fixture(params=[SHARED, EXCLUSIVE, *BLOCKS], ids=_kind)
def place(request, sides):
    fs_type = FS_TYPES.get(request.param)
    p = BlockPlace(sides, *request.param, fs_type) if fs_type else Place(sides, *request.param)
    yield p
    p.check()


def run(*command, cwd, timeout=300, **env):
    """Run a program, which must succeed. Returns its output."""
    done = subprocess.run(
        [str(c) for c in command],
        cwd=cwd,
        env={**os.environ, **env},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=timeout,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.returncode}\n{done.stdout[-4000:]}"
    return done.stdout


# ------------------------------------------------------------------------------------------ fio


def fio(place, tmp_path, *options):
    """Run fio jobs that read back their data and verify its checksums."""
    verify = ("--verify=crc32c", "--do_verify=1", "--verify_fatal=1")
    require("fio")
    output = run(
        "fio", "--name=v", f"--directory={place.path}", *verify, "--group_reporting", *options,
        cwd=tmp_path,
    )  # fmt: skip
    assert "err= 0" in output
    assert "verify:" not in output


def test_random_writes_are_read_back(place, tmp_path):
    common = ("--rw=randwrite", "--size=2m", "--numjobs=2", "--randseed=7")
    fio(place, tmp_path, *common, "--bs=4k", "--ioengine=psync", "--fsync=32")
    fio(place, tmp_path, *common, "--bsrange=1k-70000", "--bs_unaligned=1", "--ioengine=mmap")


FIO = {
    "random": "--rw=randwrite --bs=4k --ioengine=psync --fsync=64",
    "in order": "--rw=write --bs=64k --ioengine=psync --end_fsync=1",
    "both": "--rw=randrw --bs=4k --ioengine=psync --fsync=64",
    "many sizes": "--rw=randwrite --bsrange=512-128k --ioengine=psync --fsync=16",
    "no alignment": "--rw=randwrite --bs_unaligned=1 --bsrange=1k-70000 --ioengine=sync --size=16m",
    "mmap": "--rw=randwrite --bs=4k --ioengine=mmap --size=16m",
    "mmap in order": "--rw=write --bs=16k --ioengine=mmap --size=16m --fsync=32",
    "six jobs": "--rw=randwrite --bs=8k --numjobs=6 --size=8m --ioengine=psync --fdatasync=32",
    "one file": "--rw=randwrite --bs=4k --filename=one --offset_increment=16m --size=16m "
    "--ioengine=psync --fsync=64",
    "direct": "--rw=randwrite --bs=4k --ioengine=libaio --iodepth=16 --direct=1 --size=8m",
    "O_SYNC": "--rw=randwrite --bs=4k --ioengine=psync --sync=1 --size=2m",
    "read at once": "--rw=randwrite --bs=4k --ioengine=psync --verify_backlog=128 --size=8m",
}


@pytest.mark.slow
@pytest.mark.parametrize("options", FIO.values(), ids=FIO)
def test_fio_verifies_its_data(place, tmp_path, options):
    fio(place, tmp_path, "--size=32m", "--numjobs=2", "--randseed=7", *options.split())


# ------------------------------------------------------------------------------------ stress-ng


def stress(place, tmp_path, seconds, *stressors):
    require("stress-ng")
    output = run(
        "stress-ng", *stressors, "--timeout", f"{seconds}s", "--verify", "--oomable",
        "--temp-path", place.path, cwd=tmp_path,
    )  # fmt: skip
    assert re.findall(r"(?:fail|error): .*", output) == []


# The quick stressors, which run concurrently.
FEW = ("rename", "chmod", "utime", "touch", "mknod", "fstat", "getdent", "access", "seek")


def test_concurrent_stressors_pass(place, tmp_path):
    counts = [argument for name in FEW for argument in (f"--{name}", "1")]
    stress(place, tmp_path, 2, *counts, "--seek-size", "4m")


# All stressors of the class `filesystem`, and others that use files. Excluded are those that need
# another kernel (binderfs, bind-mount), those that FUSE cannot support (fiemap, verity), and
# io-uring, whose check of IORING_OP_STATX fails on every file system.  `io` syncs every file system
# of the machine: it fails where another FUSE file system lost its daemon.
STRESSORS = (
    "access", "aio", "chattr", "chdir", "chmod", "chown", "chroot", "copy-file", "dentry", "dir",
    "dirdeep", "dirmany", "dnotify", "dup", "fallocate", "fanotify", "fault", "fcntl", "file-ioctl",
    "filename", "flock", "fpunch", "fsize", "fstat", "getdent", "handle", "hdd", "inode-flags",
    "inotify", "io", "iomix", "lease", "link", "locka", "lockf", "lockofd", "mknod", "mmap",
    "msync", "open", "readahead", "rename", "revio", "seek", "sendfile", "sparsematrix", "symlink",
    "sync-file", "touch", "utime",
)  # fmt: skip
SIZES = {
    "hdd": ("--hdd-bytes", "16m"),
    "iomix": ("--iomix-bytes", "16m"),
    "fallocate": ("--fallocate-bytes", "16m"),
    "mmap": ("--mmap-file", "--mmap-bytes", "8m"),
    "msync": ("--msync-bytes", "8m"),
    "readahead": ("--readahead-bytes", "16m"),
    "seek": ("--seek-size", "16m"),
    "sync-file": ("--sync-file-bytes", "16m"),
}
# This stressor ends by count. stress-ng emulates fallocate, and treats a call that its time limit
# interrupted as successful.
COUNTS = {"fsize": ("--fsize-ops", "120")}


@pytest.mark.slow
@pytest.mark.parametrize("name", STRESSORS)
def test_each_stressor_passes(place, tmp_path, name):
    seconds = 60 if name in COUNTS else 3
    options = (*SIZES.get(name, ()), *COUNTS.get(name, ()))
    stress(place, tmp_path, seconds, f"--{name}", "1", *options)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    ["xattr", "chmod", "chown", "copy-file", "dir", "hdd", "link", "mmap", "rename", "utime"],
)
def test_stressors_pass_with_xattrs_acls_and_access_times(sides, tmp_path, name):
    place = Place(sides, *EVERYTHING)
    stress(place, tmp_path, 3, f"--{name}", "1", *SIZES.get(name, ()))
    place.check()


@pytest.mark.parametrize("kind", BLOCKS, ids=_kind)
def test_a_database_survives_the_death_of_its_block_device(sides, kind):
    place = BlockPlace(sides, f"killed-{FS_TYPES[kind]}", FS_TYPES[kind])

    def kill(_):
        for pid in (supervisor_of(place.mount), place.pid):
            with contextlib.suppress(ProcessLookupError):  # It ends with its supervisor.
                os.kill(pid, signal.SIGKILL)

    # In the mode DELETE, SQLite commits by an unlink that it does not sync.
    for seed, mode in enumerate(("TRUNCATE", "WAL")):
        path = place.path / mode
        sqlite_database(path)
        sync_mount(place.path)
        last = sqlite_killed(path, mode, seed, 20, kill)
        assert "had failed" in place.cluster.dfs("umount", place.mount, check=False).stderr
        place.check_file_system()
        place.cluster.mount(place.volume, place.mount)
        sqlite_judged(path, last)


def test_the_check_of_a_block_volume_finds_damage(sides):
    place = BlockPlace(sides, "damaged", "ext4")
    sides.umount(place.volume)
    target = sides.mount(place.volume, "--device")
    run("debugfs", "-w", "-R", f"clri {place.path.name}", target / "device", cwd="/")
    sides.umount(place.volume, "--device")
    with pytest.raises(AssertionError, match="e2fsck"):
        place.check_file_system()


# ------------------------------------------------------------------------------------ benchmarks


@pytest.mark.slow
@pytest.mark.needs("dbench")
def test_dbench_completes(place, tmp_path):
    load = "/usr/share/dbench/client.txt"
    output = run("dbench", "-D", place.path, "-t", "10", "-c", load, "4", cwd=tmp_path)
    assert "Throughput" in output


@pytest.mark.slow
@pytest.mark.needs("bonnie++")
def test_bonnie_completes(place, tmp_path):
    sizes = ("-s", "64M", "-r", "32M", "-n", "2")
    output = run("bonnie++", "-d", place.path, "-u", "root", *sizes, "-q", "-f", cwd=tmp_path)
    assert re.search(r"^\d\.\d+,", output, re.MULTILINE)  # the line with its numbers


@pytest.mark.slow
@pytest.mark.parametrize("sync", [1, 4, 5, 6])
@pytest.mark.needs("fs_mark")
def test_fs_mark_completes(place, sync):
    load = ("-n", "300", "-s", "10240", "-t", "2", "-D", "8", "-k", "-S", sync)
    run("fs_mark", "-d", ".", *load, cwd=place.path)  # it takes no path of more than 40 bytes
    files = [p for p in place.path.rglob("*") if p.is_file() and p.name != "fs_log.txt"]
    assert len(files) == 600
    assert {p.stat().st_size for p in files} == {10240}


@pytest.mark.slow
@pytest.mark.needs("postmark")
def test_postmark_completes(place, tmp_path):
    script = tmp_path / "postmark"
    script.write_text(
        f"set location {place.path}\nset number 500\nset transactions 2000\n"
        "set size 500 100000\nset subdirectories 20\nset seed 7\nrun\nquit\n"
    )
    output = run("postmark", script, cwd=tmp_path)
    assert "Error" not in output
    assert "deleted" in output
    assert list(place.path.iterdir()) == []


# ---------------------------------------------------------------------------------------- sqlite

# EXTRA: in the mode DELETE a transaction is committed by removing its journal. With FULL SQLite does
# not sync the directory after that, so that a crash of the mount, as of a machine, may undo it.
WRITER = """
import random, sqlite3, sys
path, mode, seed = sys.argv[1:]
rnd = random.Random(int(seed))
c = sqlite3.connect(path, isolation_level=None)
c.execute(f"PRAGMA journal_mode={mode}")
c.execute("PRAGMA synchronous=EXTRA")
c.execute("PRAGMA wal_autocheckpoint=20")
number = c.execute("SELECT ifnull(max(number), 0) FROM t").fetchone()[0]
while True:
    number += 1
    c.execute("BEGIN IMMEDIATE")
    c.execute("INSERT INTO t VALUES(?, ?, ?)", (number, "a", rnd.randbytes(rnd.randrange(9000))))
    c.execute("INSERT INTO t VALUES(?, ?, ?)", (number, "b", rnd.randbytes(10)))
    if number % 5 == 0:
        c.execute("UPDATE t SET v = zeroblob(length(v)) WHERE number = ?", (rnd.randrange(number),))
    c.execute("COMMIT")
    print(number, flush=True)
"""


def sqlite_killed(path, mode, seed, commits, kill):
    """Let a process commit a few times, then call `kill(process)`. Returns its last printed number."""
    arguments = [sys.executable, "-c", WRITER, path, mode, str(seed)]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE) as process:
        output = b""
        while output.count(b"\n") < commits:
            some = os.read(process.stdout.fileno(), 1 << 16)
            assert some, "the writer has ended"
            output += some
        kill(process)
        output += process.stdout.read()
        process.kill()
    return int(output[: output.rindex(b"\n")].split()[-1])


def sqlite_judged(path, acknowledged):
    """Nothing acknowledged is missing, nothing is torn."""
    with sqlite3.connect(path) as c:
        assert c.execute("PRAGMA integrity_check").fetchone() == ("ok",)
        halves = [
            [n for (n,) in c.execute("SELECT number FROM t WHERE half=? ORDER BY number", (half,))]
            for half in "ab"
        ]
        assert halves[0] == halves[1] == list(range(1, len(halves[0]) + 1))
        assert len(halves[0]) >= acknowledged
    c.close()


def sqlite_database(path):
    with sqlite3.connect(path) as c:
        c.execute("CREATE TABLE t(number INTEGER, half TEXT, v BLOB)")
        c.execute("CREATE INDEX i ON t(number, half)")
    c.close()


def killing_the_writer(place, mode, rounds):
    path = place.path / f"db-{mode}"
    sqlite_database(path)
    rnd = random.Random(mode)
    for seed in range(rounds):
        commits = rnd.randrange(1, 30)
        last = sqlite_killed(path, mode, seed, commits, subprocess.Popen.kill)
        assert last >= commits
        sqlite_judged(path, last)


def test_a_database_survives_a_kill_of_its_writer(place):
    for mode in ("DELETE", "WAL"):
        killing_the_writer(place, mode, 2)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["DELETE", "TRUNCATE", "PERSIST", "WAL"])
def test_a_database_survives_many_kills_of_its_writer(place, mode):
    killing_the_writer(place, mode, 20)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
@pytest.mark.parametrize("kind", [SHARED, EXCLUSIVE], ids=_kind)
def test_a_database_survives_a_kill_of_its_mount(sides, kind, mode):
    volume, *options = kind
    place = Place(sides, f"{volume}-{mode.lower()}", *options)
    path = place.path / "db"
    sqlite_database(path)
    sync_mount(place.path)
    for seed in range(3):

        def kill(_):
            os.kill(place.pid, signal.SIGKILL)

        last = sqlite_killed(path, mode, seed, 10 + 7 * seed, kill)
        subprocess.run(["umount", "-l", place.mount], check=True)
        place.cluster.mount(place.volume, place.mount, *options)
        sqlite_judged(path, last)
    place.check()


# ------------------------------------------------------------------------------------------- git

GIT = r"""
set -eu
commit() { n=$((n + 1)); GIT_AUTHOR_DATE="@$((1600000000 + n)) +0000" \
    GIT_COMMITTER_DATE="@$((1600000000 + n)) +0000" git commit -q -m "$@"; }
n=0
git init -q --initial-branch=main one && cd one
mkdir -p a/b && seq 500 > a/b/numbers && echo text > text && ln -s text link
printf '#!/bin/sh\n' > run && chmod +x run
git add -A && commit first
git checkout -q -b side && sed -i 's/^400$/four hundred/' a/b/numbers && git commit -q -a -m side \
    --date=@1600000100 && git mv text moved && commit moved
git checkout -q main && sed -i 's/^10$/ten/' a/b/numbers && git add -u && commit ten
git merge -q --no-edit side && git branch before-rebase
git checkout -q -b topic HEAD~1 && for i in 1 2 3; do echo $i > log$i; git add log$i; commit log$i; done
git rebase -q main && git rebase -q --onto before-rebase~1 HEAD~2
git checkout -q main && echo dirty >> run && echo new > untracked && git stash push -q -u
git status --porcelain && git stash pop -q && git status --porcelain && git reset -q --hard
git tag -a -m tag v1 && git worktree add -q ../tree topic && git worktree list | wc -l
(cd ../tree && echo more > more && git add more && commit more && git status --porcelain)
git clone -q --no-hardlinks . ../two && git -C ../two fsck --full --strict
git -c protocol.file.allow=always submodule --quiet add ../two sub && commit sub
git -c protocol.file.allow=always clone -q --recurse-submodules "$PWD" ../three
cat ../three/sub/a/b/numbers | sha256sum
git gc -q --prune=now && git repack -q -a -d -f && git fsck --full --strict && git prune
git bisect start HEAD HEAD~3 > /dev/null && git bisect reset > /dev/null 2>&1
git grep -c hundred && git archive HEAD a | tar t && git worktree remove --force ../tree
git log --all --format='%T %s' && git ls-files -s a link run && git count-objects | cut -d, -f1
git clean -q -f -d && git status --porcelain
"""


@pytest.mark.kernel_transport("expensive, and does not depend on the transport")
@pytest.mark.parametrize(
    "place",
    [SHARED, pytest.param(EXCLUSIVE, marks=pytest.mark.slow), *BLOCKS],
    ids=_kind,
    indirect=True,
)
def test_git_gives_the_same_results_as_on_tmpfs(place, sides, tmp_path):
    reference = sides.reference() / f"git{next(_numbers)}"
    reference.mkdir()
    output = []
    for where in (place.path, reference):
        who = {f"GIT_{role}_{what}": "a@b.c" for role in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}  # fmt: skip
        dates = {"GIT_AUTHOR_DATE": "@1600000000 +0000", "GIT_COMMITTER_DATE": "@1600000000 +0000"}
        config = {"HOME": str(tmp_path), "GIT_CONFIG_NOSYSTEM": "1"}
        out = run("bash", "-c", GIT, cwd=where, **who, **dates, **config)
        content = hashlib.sha256()
        for path in sorted(p for p in where.rglob("*") if ".git" not in p.parts and p.is_file()):
            content.update(str(path.relative_to(where)).encode() + path.read_bytes())
        output.append((out, content.hexdigest()))
    assert output[0] == output[1]
    assert len(output[0][0].splitlines()) > 20
