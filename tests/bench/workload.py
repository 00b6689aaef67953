#!/usr/bin/env python3
"""Fixed file-system workloads: one JSON line per workload on stdout.

    workload.py MOUNT_DIR [--only a,b] [--skip a,b] [--peer NAME] [--run N]
                [--remount CMD] [--pids CMD] [--link CMD] [--scratch DIR] [--scale X] [--cap S]

Pure standard library.  Compare only results of the same version of this file.
--scale multiplies the sizes, file counts and durations in the definitions, except
for those of readdir_1k and mdtest.  Compare only results of the same scale.
--cap ends the random I/O, append, small-file and database workloads after that
many seconds, so that a slow file system does fewer operations.

One file of standard library only, long on purpose: it is copied beside any file system
that one wants to compare.

Every workload runs in its own forked child with a hard timeout, works below
MOUNT_DIR/wl and reports {"w": name, "rate": .., "unit": ..} and, where it is
per-op, "p50_us"/"p99_us".  A failure gives {"w": name, "error": ..}.
Each line also carries the cost: "daemon_cpu_s" (user+sys of the pids printed
by --pids, with their descendants), "wl_cpu_s" (the workload itself),
"kernel_cpu_s" (kernel threads), "foreign_cpu_s" (all other processes of the
machine), "steal_s" (time the host took from this VM) and "rss_mib" (peak sum of RSS).
"sent_bytes" and "received_bytes" are the traffic on the link of --link.  They and
"daemon_cpu_s" leave out a workload's preparation, and belong to its "operations".
So do "client_cpu_s" and "main_thread_cpu_s", of the processes of --client-pids.
"reclaimed_mib" is what the machine took from its page cache in that time.
"""

import argparse
import contextlib
import ctypes
import glob
import io
import json
import multiprocessing
import os
import random
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor

MIB = 1 << 20
TICK = os.sysconf("SC_CLK_TCK")
PAGE = os.sysconf("SC_PAGE_SIZE")
A = None  # parsed arguments
METER = None  # of the workload that this process runs
BARRIER = None  # of the processes of `read_in_parallel`, which inherit it
pc = time.perf_counter

# ------------------------------------------------------------------ helpers


def drop_caches():
    """Kernel caches only; a user-space daemon keeps its own."""
    os.sync()
    try:
        with open("/proc/sys/vm/drop_caches", "w") as f:
            f.write("3\n")
    except OSError:
        return False
    return True


def remount():
    if not A.remount:
        raise Skip("no --remount command")
    subprocess.run(
        A.remount,
        shell=True,
        check=True,
        timeout=60,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    drop_caches()
    _read_through(p("warm-up"))
    METER.restart()


def warm_up_mount():
    """Keep a mount's first connections and lazily loaded code out of a short sample.

    `remount` reads the file for the same reason.
    """
    with open(p("warm-up"), "wb") as file:
        for size in (4096, 4096, MIB):
            file.write(os.urandom(size))
            file.flush()
            os.fsync(file)


def sync_mount():
    """End a workload's unsynced changes.  Most FUSE mounts ignore syncfs, but get an fsync."""
    fd = os.open(A.dir, os.O_RDONLY)
    try:
        if ctypes.CDLL(None, use_errno=True).syncfs(fd):
            raise OSError(ctypes.get_errno(), f"syncfs of {A.dir} failed")
        os.fsync(fd)
    finally:
        os.close(fd)


class Skip(Exception):
    pass


def lat(xs, **more):
    """p50/p99 in microseconds of a list of seconds."""
    if not xs:
        return more
    s = sorted(xs)
    more.update(
        p50_us=round(s[len(s) // 2] * 1e6, 1),
        p99_us=round(s[min(len(s) - 1, int(len(s) * 0.99))] * 1e6, 1),
        n=len(s),
    )
    return more


def res(n, dt, unit, xs=None, **more):
    d = {"rate": round(n / dt, 2) if dt > 0 else None, "unit": unit, "secs": round(dt, 3)}
    d.update(more, operations=n, **METER.read())
    return lat(xs, **d) if xs is not None else d


def repeat(step, unit, *, each=1, most=sys.maxsize, finish=sync_mount):
    """Measure `step(i)`, which does `each` operations, for 5 s or `most` times, and then `finish`."""
    METER.restart()
    start = pc()
    end = start + duration(5)
    for i in range(most):
        step(i)
        if pc() > end:
            break
    finish()
    return res((i + 1) * each, pc() - start, unit)


def scaled(n):
    return max(1, round(n * A.scale))


def duration(seconds):
    return min(seconds * A.scale, A.cap)


def p(*a):
    return os.path.join(A.dir, *a)


_seed = None


def blocks(k=8):
    """k different random MiB, fixed within the process."""
    global _seed
    if _seed is None:
        _seed = [os.urandom(MIB) for _ in range(k)]
    return _seed


def mib_block(i):
    """MiB number i: incompressible, and no two alike (a 16-byte counter hash
    stands at the head of every 4 KiB)."""
    b = bytearray(blocks()[i % 8])
    for o in range(0, MIB, 4096):
        b[o : o + 8] = (i * 256 + o // 4096).to_bytes(8, "little")
    return b


def put(path, data, sync=False):
    fd = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o644)
    try:
        os.write(fd, data)
        if sync:
            os.fsync(fd)
    finally:
        os.close(fd)


# ------------------------------------------------------------- bulk and random

SEQ_MIB = 1024


def seq_write():
    """1 GiB in 1 MiB writes + fsync + close."""
    blocks()
    t = pc()
    fd = os.open(p("seq"), os.O_CREAT | os.O_WRONLY | os.O_TRUNC, 0o644)
    gen = 0.0
    for i in range(scaled(SEQ_MIB)):
        g = pc()
        b = mib_block(i)
        gen += pc() - g
        n = os.write(fd, b)
        while n < MIB:
            n += os.write(fd, b[n:])
    tw = pc()
    os.fsync(fd)
    os.close(fd)
    e = pc()
    return res(scaled(SEQ_MIB), e - t - gen, "MiB/s", fsync_s=round(e - tw, 3), gen_s=round(gen, 3))


def _seq_read(check=True):
    buf = bytearray(MIB)
    fd = os.open(p("seq"), os.O_RDONLY)
    n = 0
    bad = 0
    t = pc()
    while True:
        k = os.readv(fd, [buf])
        if not k:
            break
        if k == MIB and int.from_bytes(buf[:8], "little") != (n // MIB) * 256:
            bad += 1
        n += k
    os.close(fd)
    e = pc() - t
    r = res(n / MIB, e, "MiB/s")
    if bad or n != scaled(SEQ_MIB) * MIB:
        r["corrupt"] = [bad, n]
    return r


def seq_read_cold():
    """1 MiB reads after drop_caches (the daemons' own caches stay)."""
    drop_caches()
    return _seq_read()


def seq_read_warm():
    """The same again at once."""
    return _seq_read()


def seq_read_remount():
    """1 MiB reads after unmount + mount + drop_caches."""
    remount()
    return _seq_read()


def _cold_offsets():
    """Empty the caches, and return the start of each 64 KiB of the file in random order."""
    if A.remount:
        remount()
    else:
        drop_caches()
    offsets = list(range(0, os.stat(p("seq")).st_size, 64 << 10))
    random.Random(1).shuffle(offsets)
    return offsets


def _read_pages(file, offsets, seconds):
    """Read pages of `mib_block` and check their numbers.  Returns the start, end and latencies."""
    latencies = []
    start = end = pc()
    for offset in offsets:
        before = pc()
        page = os.pread(file.fileno(), 4096, offset)
        end = pc()
        latencies.append(end - before)
        if len(page) != 4096 or int.from_bytes(page[:8], "little") != offset // 4096:
            raise ValueError(f"{file.name} has a wrong page at offset {offset}")
        if end - start > seconds:
            break
    return start, end, latencies


def _read_share(path, offsets, seconds):
    with open(path, "rb", buffering=0) as file:
        BARRIER.wait(60)
        return _read_pages(file, offsets, seconds)


def read_in_parallel(path, offsets, seconds, readers):
    """Divide the offsets among processes that start together.  Returns the span and latencies."""
    global BARRIER
    fork = multiprocessing.get_context("fork")
    BARRIER = fork.Barrier(readers)
    with ProcessPoolExecutor(readers, fork) as pool:
        jobs = [
            pool.submit(_read_share, path, offsets[i::readers], seconds) for i in range(readers)
        ]
        starts, ends, shares = zip(*(job.result() for job in jobs), strict=True)
    return max(ends) - min(starts), [latency for share in shares for latency in share]


def rand_read_4k():
    """Up to 5 s of random 4 KiB preads on that file, as if it were far larger than all caches:
    after drop_caches and a remount (if there is a command), and no 64 KiB twice."""
    offsets = _cold_offsets()
    with open(p("seq"), "rb", buffering=0) as file:
        start, end, latencies = _read_pages(file, offsets, duration(5))
    return res(len(latencies), end - start, "IOPS", latencies)


def rand_read_4k_16p():
    """The same by 16 processes, each with its own descriptor and a sixteenth of the offsets."""
    seconds, latencies = read_in_parallel(p("seq"), _cold_offsets(), duration(5), readers=16)
    return res(len(latencies), seconds, "IOPS", latencies)


def rand_write_4k():
    """5 s of random 4 KiB pwrites on that file, then fsync (inside the span)."""
    rnd = random.Random(2)
    nblk = os.stat(p("seq")).st_size // 4096
    data = [os.urandom(4096) for _ in range(64)]
    fd = os.open(p("seq"), os.O_WRONLY)
    xs = []
    t0 = pc()
    end = t0 + duration(5)
    while True:
        off = rnd.randrange(nblk) * 4096
        t = pc()
        os.pwrite(fd, data[len(xs) & 63], off)
        e = pc()
        xs.append(e - t)
        if e > end:
            break
    os.fsync(fd)
    f = pc()
    os.close(fd)
    return res(len(xs), f - t0, "IOPS", xs, fsync_s=round(f - e, 3))


def fsync_append():
    """5 s of append 4 KiB + fdatasync."""
    data = os.urandom(4096)
    fd = os.open(p("append"), os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o644)
    xs = []
    t0 = pc()
    while True:
        t = pc()
        os.write(fd, data)
        os.fdatasync(fd)
        e = pc()
        xs.append(e - t)
        if e - t0 > duration(5):
            break
    os.close(fd)
    return res(len(xs), e - t0, "ops/s", xs)


def log_100b():
    """5 s of unsynced appends of 100 bytes, at most a million, then fsync (inside the span)."""

    def append_lines(i):
        log.writelines(b"%099d\n" % (100 * i + j) for j in range(100))

    with open(p("log"), "ab", buffering=0) as log:
        return repeat(append_lines, "writes/s", each=100, most=10_000, finish=lambda: os.fsync(log))


def _read_through(path):
    buffer = bytearray(MIB)
    with open(path, "rb", buffering=0) as file:
        while file.readinto(buffer):
            pass


def read_after_write():
    """5 s of changing one byte of a cached file of 16 MiB and reading the whole file."""

    def change_and_read(_):
        file.write(b"x")
        _read_through(file.name)

    put(p("cached"), os.urandom(scaled(16) * MIB), sync=True)
    _read_through(p("cached"))
    with open(p("cached"), "r+b", buffering=0) as file:
        return repeat(change_and_read, "passes/s", finish=lambda: os.fsync(file))


# ------------------------------------------------------------------ small files

NSMALL = 2000


def _create(d, n, sync):
    os.makedirs(d, exist_ok=True)
    data = os.urandom(4096)
    xs = []
    t0 = pc()
    for i in range(n):
        t = pc()
        put(f"{d}/f{i:05d}", data, sync)
        e = pc()
        xs.append(e - t)
        if e - t0 > A.cap:
            break
    return xs, pc() - t0


def small_create():
    """Create + write 4 KiB + close, 2000 files in one directory, 1 process."""
    xs, dt = _create(p("small"), scaled(NSMALL), False)
    return res(len(xs), dt, "files/s", xs)


def small_create_4p():
    """The same by 4 processes, 500 files each, in ONE directory."""
    d = p("small4")
    os.makedirs(d)
    rs = []
    t0 = pc()
    for k in range(4):
        r, w = os.pipe()
        pid = os.fork()
        if not pid:
            n = 0
            try:
                data = os.urandom(4096)
                for i in range(scaled(NSMALL // 4)):
                    put(f"{d}/p{k}f{i:05d}", data)
                    n += 1
                    if pc() - t0 > A.cap:
                        break
            finally:
                os.write(w, b"%d" % n)
                os._exit(0)
        os.close(w)
        rs.append((pid, r))
    n = 0
    for pid, r in rs:
        n += int(os.read(r, 20))
        os.waitpid(pid, 0)
    return res(n, pc() - t0, "files/s")


def small_create_fsync():
    """Create + write 4 KiB + fsync + close, 2000 files, 1 process."""
    xs, dt = _create(p("smallf"), scaled(NSMALL), True)
    return res(len(xs), dt, "files/s", xs)


def _synced(kib):
    directory = p(f"synced{kib}")
    os.mkdir(directory)
    return repeat(lambda i: put(f"{directory}/{i}", os.urandom(kib << 10), sync=True), "files/s")


def synced_64k():
    """Create + write 64 KiB + fsync + close, for 5 s."""
    return _synced(64)


def synced_300k():
    """The same with 300 KiB."""
    return _synced(300)


def synced_1m():
    """The same with 1 MiB, from which dfs encrypts on a thread."""
    return _synced(1024)


def _copy(kib):
    def write_with_time(i):
        with open(f"{directory}/{i}", "wb", buffering=0) as file:
            file.write(os.urandom(kib << 10))
            os.utime(file.fileno(), (1, 1))

    directory = p(f"copy{kib}")
    os.mkdir(directory)
    return repeat(write_with_time, "files/s", most=scaled(NSMALL))


def copy_16k():
    """Write up to 2000 files of 16 KiB and set their times, as tar, rsync and cp -p do."""
    return _copy(16)


def copy_17k():
    """The same with 17 KiB, which dfs cannot store inline."""
    return _copy(17)


def _names():
    n = len(os.listdir(p("small")))
    return [p("small", f"f{i:05d}") for i in range(n)]


def _small_read(names):
    xs = []
    t0 = pc()
    for f in names:
        t = pc()
        fd = os.open(f, os.O_RDONLY)
        k = len(os.read(fd, 65536))
        os.close(fd)
        xs.append(pc() - t)
        assert k == 4096, (f, k)
        if pc() - t0 > A.cap:
            break
    return res(len(xs), pc() - t0, "files/s", xs)


def small_read_cold():
    """Open + read + close of each file after drop_caches."""
    names = _names()
    drop_caches()
    return _small_read(names)


def small_read_remount():
    """The same after unmount + mount + drop_caches."""
    names = _names()
    remount()
    return _small_read(names)


def _stat(names):
    xs = []
    t0 = pc()
    for f in names:
        t = pc()
        os.stat(f)
        xs.append(pc() - t)
        if pc() - t0 > A.cap:
            break
    return res(len(xs), pc() - t0, "ops/s", xs)


def stat_cold():
    """os.stat of the 2000 files, in name order, after drop_caches."""
    names = _names()
    drop_caches()
    return _stat(names)


def stat_remount():
    """The same after unmount + mount + drop_caches."""
    names = _names()
    remount()
    return _stat(names)


def stat_warm():
    """The same twice; the second pass counts."""
    names = _names()
    _stat(names)
    METER.restart()
    return _stat(names)


def readdir_1k():
    """os.scandir + entry.stat of a directory of 1000 empty files, cold
    (drop_caches), and again warm ("warm_rate")."""
    d = p("dir1k")
    os.makedirs(d)
    for i in range(1000):
        os.close(os.open(f"{d}/entry{i:05d}", os.O_CREAT | os.O_WRONLY, 0o644))

    def scan():
        t = pc()
        n = 0
        with os.scandir(d) as it:
            for e in it:
                e.stat(follow_symlinks=False)
                n += 1
        return n, pc() - t

    drop_caches()
    METER.restart()
    cold = res(*scan(), "entries/s")
    m, wt = scan()
    return cold | {"warm_rate": round(m / wt, 1)}


def rename():
    """Rename each of the 2000 files inside its directory."""
    names = _names()
    xs = []
    t0 = pc()
    for f in names:
        t = pc()
        os.rename(f, f + ".r")
        xs.append(pc() - t)
        if pc() - t0 > A.cap:
            break
    return res(len(xs), pc() - t0, "ops/s", xs)


def unlink():
    """Unlink them."""
    names = [e.path for e in os.scandir(p("small"))]
    names.sort()
    xs = []
    t0 = pc()
    for f in names:
        t = pc()
        os.unlink(f)
        xs.append(pc() - t)
        if pc() - t0 > A.cap:
            break
    return res(len(xs), pc() - t0, "ops/s", xs)


def mdtest():
    """Tree of depth 3, fan-out 4 (84 dirs), 10 empty files in each: rates of
    mkdir, create, stat, remove and rmdir; "rate" is all ops over all time."""
    root = p("mdtest")
    os.mkdir(root)
    dirs, level = [], [root]
    for _ in range(3):
        level = [f"{d}/d{i}" for d in level for i in range(4)]
        dirs += level
    files = [f"{d}/f{i}" for d in dirs for i in range(10)]
    out, ops, tt = {}, 0, 0.0

    def phase(name, fn, items):
        nonlocal ops, tt
        t = pc()
        for x in items:
            fn(x)
        dt = pc() - t
        out[name] = round(len(items) / dt, 1)
        ops += len(items)
        tt += dt

    phase("mkdir", os.mkdir, dirs)
    phase(
        "create", lambda f: os.close(os.open(f, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o644)), files
    )
    drop_caches()
    phase("stat", os.stat, files)
    phase("remove", os.unlink, files)
    phase("rmdir", os.rmdir, dirs[::-1])
    return res(ops, tt, "ops/s", phases=out)


# ------------------------------------------------------------------ real programs


def run(cmd, **kw):
    t = pc()
    r = subprocess.run(cmd, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, **kw)
    dt = pc() - t
    if r.returncode:
        raise RuntimeError(f"{cmd[:3]}: rc {r.returncode}: {r.stderr[-200:]!r}")
    return dt


def source_files(count):
    """Yield texts with the sizes of a source tree: half under 4 KiB, a seventh over 16 KiB."""
    rnd = random.Random(1)
    for _ in range(count):
        half = min(1 + int(rnd.lognormvariate(7.6, 1.3)), 200_000)
        yield rnd.randbytes(half).hex("\n", 30).encode()


def git():
    """git init; write 2000 source files (40 dirs); add; commit; status; clone (local,
    default options); sync.  "rate" is the seconds from add to sync (lower is better)."""
    repo = p("repo")
    env = dict(
        os.environ,
        GIT_CONFIG_NOSYSTEM="1",
        HOME=A.scratch,
        GIT_AUTHOR_NAME="a",
        GIT_AUTHOR_EMAIL="a@example.org",
        GIT_COMMITTER_NAME="a",
        GIT_COMMITTER_EMAIL="a@example.org",
        GIT_CONFIG_COUNT="2",
        GIT_CONFIG_KEY_0="gc.auto",
        GIT_CONFIG_VALUE_0="0",
        GIT_CONFIG_KEY_1="safe.directory",
        GIT_CONFIG_VALUE_1="*",
    )
    o = {}
    o["init"] = run(["git", "init", "-q", repo], env=env)
    t = pc()
    for i, text in enumerate(source_files(scaled(2000))):
        d = f"{repo}/m{i % 40:02d}"
        if i < 40:
            os.mkdir(d)
        put(f"{d}/s{i:04d}.txt", text)
    sync_mount()
    o["write"] = pc() - t
    METER.restart()
    t = pc()
    g = ["git", "-C", repo]
    o["add"] = run(g + ["add", "-A"], env=env, timeout=90)
    o["commit"] = run(g + ["commit", "-q", "-m", "x"], env=env, timeout=90)
    o["status"] = run(g + ["status", "--porcelain"], env=env, timeout=90)
    o["clone"] = run(["git", "clone", "-q", repo, p("clone")], env=env, timeout=90)
    sync_mount()
    r = {"rate": round(pc() - t, 3), "unit": "s", "operations": scaled(2000), **METER.read()}
    r["phases"] = {k: round(v, 2) for k, v in o.items()}
    n = len(glob.glob("m*/s*.txt", root_dir=p("clone")))
    if n != scaled(2000):
        r["corrupt"] = n
    return r


def _tar():
    path = os.path.join(A.scratch, f"sources-{scaled(3000)}.tar")
    if not os.path.exists(path):
        with tarfile.open(path + ".t", "w") as tf:
            for i, text in enumerate(source_files(scaled(3000))):
                ti = tarfile.TarInfo(f"src/d{i // 12:03d}/f{i:04d}")
                ti.size, ti.mode, ti.mtime = len(text), 0o644, 1700000000
                tf.addfile(ti, io.BytesIO(text))
        os.rename(path + ".t", path)
    return path


def untar():
    """tar -xf of 3000 source files, 12 in a directory, then a sync."""
    archive = _tar()
    _read_through(archive)
    os.mkdir(p("tree"))
    command = ["tar", "-xf", archive, "-C", p("tree")]
    return repeat(lambda _: run(command, timeout=110), "files/s", each=scaled(3000), most=1)


def _grep():
    """Search for a word that no file has."""
    return run(["sh", "-c", "grep -r needle .; test $? = 1"], cwd=p("tree"), timeout=110)


def reread():
    """5 s of grep -r in the extracted tree, which was just read."""
    _grep()
    return repeat(lambda _: _grep(), "files/s", each=scaled(3000))


def reread_later():
    """The same once, after a pause of 15 s (at any scale) in which caches can expire."""
    _grep()
    time.sleep(15)
    METER.restart()
    return res(scaled(3000), _grep(), "files/s")


def cp_r():
    """cp -r of the extracted tree, kernel cache cold at the start."""
    drop_caches()
    dt = run(["cp", "-r", p("tree"), p("tree2")], timeout=110)
    r = res(scaled(3000), dt, "files/s")
    n = sum(len(f) for _, _, f in os.walk(p("tree2")))
    if n != scaled(3000):
        r["corrupt"] = n
    return r


def rm_rf():
    """rm -rf of the copy."""
    dt = run(["rm", "-rf", p("tree2")], timeout=110)
    return res(scaled(3000), dt, "files/s")


def _sqlite(mode):
    path = p(f"db-{mode}.sqlite")
    c = sqlite3.connect(path, isolation_level=None, timeout=5)
    got = c.execute(f"PRAGMA journal_mode={mode}").fetchone()[0]
    c.execute("PRAGMA synchronous=FULL")
    c.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v TEXT)")
    xs = []
    v = "x" * 100
    METER.restart()
    t0 = pc()
    for i in range(scaled(2000)):
        t = pc()
        c.execute("INSERT INTO t(v) VALUES(?)", (v,))
        e = pc()
        xs.append(e - t)
        if e - t0 > duration(10):
            break
    r = res(len(xs), pc() - t0, "tx/s", xs)
    n = c.execute("SELECT count(*) FROM t").fetchone()[0]
    c.close()
    if got.upper() != mode:
        r["journal_mode"] = got
    if n != len(xs):
        r["corrupt"] = n
    return r


def sqlite_delete():
    """Up to 2000 single-row INSERT transactions (cap 10 s), journal_mode=DELETE,
    synchronous=FULL."""
    return _sqlite("DELETE")


def sqlite_wal():
    """The same, journal_mode=WAL."""
    return _sqlite("WAL")


def _database(path):
    return contextlib.closing(sqlite3.connect(path, isolation_level=None))


def sqlite_normal():
    """5 s of single-row INSERT transactions with journal_mode=WAL and synchronous=NORMAL, which
    does not sync a commit, then a checkpoint (inside the span)."""
    with _database(p("normal.sqlite")) as db:
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=NORMAL")
        db.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
        return repeat(
            lambda _: db.execute("INSERT INTO t(v) VALUES(randomblob(200))"),
            "tx/s",
            finish=lambda: db.execute("PRAGMA wal_checkpoint"),
        )


def _install(name, build):
    """Return a synced copy on the mount of the directory that `build(directory)` fills locally."""
    local = os.path.join(A.scratch, name)
    if not os.path.exists(local):
        unfinished = tempfile.mkdtemp(dir=A.scratch)
        build(unfinished)
        os.rename(unfinished, local)
    copy = os.path.join(os.path.abspath(A.mount), f"wl-{name}") if A.reuse_initdb else p(name)
    if not os.path.exists(f"{copy}.complete"):
        run(["cp", "-rT", "--preserve=mode,ownership", "--sparse=never", local, copy])
        run(["find", copy, "-size", "+1M", "-exec", "sync", "{}", "+"])
        put(f"{copy}.complete", b"")
        sync_mount()
    return copy


def sqlite_large():
    """5 s of twenty reads and one update in a database of 100 MB that was just read.  SQLite has
    its default settings, with 2 MB of buffers."""

    def build(directory):
        with _database(f"{directory}/db") as new:
            new.execute("BEGIN")
            new.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, v)")
            new.executemany("INSERT INTO t VALUES(?, hex(randomblob(480)))", zip(keys))
            new.execute("COMMIT")

    def read_and_update(_):
        db.execute(f"SELECT v FROM t WHERE id IN {tuple(rnd.choices(keys, k=20))}").fetchall()
        db.execute("UPDATE t SET v = hex(randomblob(480)) WHERE id = ?", [rnd.choice(keys)])

    keys = range(scaled(100_000))
    rnd = random.Random(A.run)
    with _database(_install(f"sqlite-{len(keys)}", build) + "/db") as db:
        db.execute("SELECT count(v) FROM t").fetchall()
        return repeat(read_and_update, "tx/s")


PG_BIN = os.environ.get("PG_BIN", "/usr/lib/postgresql/15/bin")
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"]
INITDB = [*AS_POSTGRES, f"{PG_BIN}/initdb", "-A", "trust"]


def _initdb(d, reuse):
    """Create the data directory d/data. With `reuse`, keep an existing one, or copy a local one."""
    if reuse and os.path.exists(d):
        return 0
    os.mkdir(d)
    shutil.chown(d, "postgres", "postgres")
    if not reuse:
        return run([*INITDB, d + "/data"], timeout=170, cwd="/")
    with tempfile.TemporaryDirectory(dir=A.scratch) as local:
        shutil.chown(local, "postgres", "postgres")
        dt = run([*INITDB, local + "/data"], timeout=170, cwd="/")
        return dt + run([*AS_POSTGRES, "cp", "-r", local + "/data", d], timeout=170, cwd="/")


@contextlib.contextmanager
def _postgres_server(data, *settings):
    """Run PostgreSQL on a data directory.  Yields the arguments that connect to it, and its pid."""
    with tempfile.TemporaryDirectory(prefix="pgs") as sock, tempfile.TemporaryFile() as log:
        shutil.chown(sock, "postgres", "postgres")
        command = [*AS_POSTGRES, f"{PG_BIN}/postgres", "-D", data, "-k", sock, "-h", "", *settings]
        server = subprocess.Popen(command, stdout=log, stderr=log, cwd="/")
        try:
            connect = ["-h", sock, "-U", "postgres"]
            end = pc() + 60
            while subprocess.run([f"{PG_BIN}/pg_isready", "-q", *connect]).returncode:
                if server.poll() is not None or pc() > end:
                    log.seek(0)
                    raise RuntimeError(f"PostgreSQL does not start: {log.read()[-300:]!r}")
                time.sleep(0.1)
            yield [*connect, "postgres"], server.pid
        finally:
            server.send_signal(signal.SIGINT)
            try:
                server.wait(60)
            except subprocess.TimeoutExpired:
                server.kill()


def _load_tables(connect, scale):
    return run([f"{PG_BIN}/pgbench", "-i", "-q", "-s", str(scale), *connect], timeout=170)


def _pgbench_command(connect):
    return [f"{PG_BIN}/pgbench", "-c", "4", "-j", "2", *connect]


@contextlib.contextmanager
def postgres(d, scale, reuse=False):
    """Run PostgreSQL in the directory `d`, with pgbench's tables at `scale`.
    Yields the pgbench command, the server's pid and the durations of the set-up."""
    init = _initdb(d, reuse)
    with _postgres_server(d + "/data") as (connect, pid):
        setup = {"initdb_s": round(init, 2), "load_s": round(_load_tables(connect, scale), 2)}
        yield _pgbench_command(connect), pid, setup


def _build_postgres(data):
    shutil.chown(data, "postgres", "postgres")
    run([*INITDB, "--no-sync", data], cwd="/")
    with _postgres_server(data, "--fsync=off") as (connect, _):
        _load_tables(connect, scaled(10))
        run([f"{PG_BIN}/psql", "-c", "CREATE EXTENSION pg_prewarm", *connect])
    # The old log and the two template databases would take most of the time of a copy.
    run([*AS_POSTGRES, f"{PG_BIN}/pg_resetwal", data], cwd="/")
    for template in ("1", "4"):
        shutil.rmtree(f"{data}/base/{template}")


def _pgbench(buffers, *scripts):
    data = _install(f"postgres-{scaled(10)}", _build_postgres)
    seconds = max(1, round(duration(20)))
    warm_up = "SELECT pg_prewarm('pgbench_accounts'), pg_prewarm('pgbench_accounts_pkey')"
    with _postgres_server(data, f"--shared_buffers={buffers}", "--autovacuum=off") as (connect, _):
        run([f"{PG_BIN}/psql", "-c", warm_up, *connect])
        METER.restart()
        command = [*_pgbench_command(connect), "--no-vacuum", f"--time={seconds}", *scripts]
        output = subprocess.check_output(command, text=True, timeout=120)
        get = lambda label: float(output.split(label)[1].split()[0])
        done = get("actually processed: ")
        return res(done, done / get("\ntps = "), "tps", latency_avg_ms=get("latency average = "))


def pg_reads():
    """Like pg_large, but nine transactions in ten only read."""
    return _pgbench("4MB", "--builtin=select-only@9", "--builtin=tpcb-like@1")


def pg_large():
    """PostgreSQL 15 with 4 MB of buffers for 150 MB of tables that were just read, so it relies on
    the page cache: pgbench -c 4 -j 2 -T 20 (TPC-B-like).  Needs root and the user postgres."""
    return _pgbench("4MB")


def pgbench():
    """The same with 256 MB of buffers, which hold all tables."""
    return _pgbench("256MB")


ORDER = [
    seq_write,
    seq_read_remount,
    rand_read_4k,
    rand_read_4k_16p,
    seq_read_cold,
    seq_read_warm,
    rand_write_4k,
    fsync_append,
    log_100b,
    read_after_write,
    copy_16k,
    copy_17k,
    synced_64k,
    synced_300k,
    synced_1m,
    small_create,
    small_create_4p,
    small_create_fsync,
    small_read_cold,
    small_read_remount,
    stat_cold,
    stat_remount,
    stat_warm,
    readdir_1k,
    rename,
    unlink,
    mdtest,
    git,
    untar,
    cp_r,
    rm_rf,
    reread,
    reread_later,
    sqlite_delete,
    sqlite_wal,
    sqlite_normal,
    sqlite_large,
    pg_reads,
    pg_large,
    pgbench,
]
# Seconds after which a workload is killed.  The others have 120.
LIMIT = {"seq_write": 150, "git": 240, "pg_reads": 240, "pg_large": 240, "pgbench": 240}

# --------------------------------------------------------------------------- cost


class Cost:
    """CPU seconds and RSS of the pids that --pids prints, and descendants."""

    def __init__(self):
        self.cpu = {}  # (pid, start time) -> ticks, kept after its death
        self.kcpu = {}  # kernel threads
        self.peak = 0
        self.stop = threading.Event()
        self.lock = threading.Lock()

    def roots(self):
        if not A.pids:
            return set()
        try:
            o = subprocess.run(
                A.pids, shell=True, capture_output=True, text=True, timeout=20
            ).stdout
            return {int(x) for x in o.split()}
        except Exception:
            return set()

    def sample(self):
        with self.lock:
            st = {}
            for e in os.listdir("/proc"):
                if e.isdigit():
                    try:
                        s = open(f"/proc/{e}/stat").read()
                    except OSError:
                        continue
                    f = s[s.rindex(")") + 2 :].split()
                    st[int(e)] = f
            kids = {}
            for k, f in st.items():
                kids.setdefault(int(f[1]), []).append(k)
            todo, seen = [r for r in self.roots() if r in st], set()
            while todo:
                k = todo.pop()
                if k in seen:
                    continue
                seen.add(k)
                todo += kids.get(k, [])
            for k, f in st.items():
                if f[1] == "2":
                    self.kcpu[k] = int(f[11]) + int(f[12])
            rss = 0
            for k in seen:
                f = st[k]
                self.cpu[(k, f[19])] = int(f[11]) + int(f[12])
                rss += int(f[21]) * PAGE
            self.peak = max(self.peak, rss)

    def loop(self):
        while not self.stop.wait(1):
            self.sample()

    def total(self):
        self.sample()
        return sum(self.cpu.values()) / TICK

    def kernel(self):
        return sum(self.kcpu.values()) / TICK


def link_bytes(command):
    """The traffic of a machine without its loopback device.  `command` prints its /proc/net/dev."""
    lines = subprocess.check_output(command, shell=True, text=True).splitlines()[2:]
    devices = dict(line.strip().split(":") for line in lines)
    counters = [text.split() for name, text in devices.items() if name != "lo"]
    return {
        "received_bytes": sum(int(fields[0]) for fields in counters),
        "sent_bytes": sum(int(fields[8]) for fields in counters),
    }


def client_cpu(command):
    """The CPU seconds of the processes that `command` prints, and those of their main threads."""
    total = main = 0
    for pid in map(int, subprocess.check_output(command, shell=True).split()):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/schedstat") as file:  # It may end.
            total += time.clock_gettime(~pid << 3 | 2)  # as in clock_getcpuclockid(3)
            main += int(file.read().split()[0]) / 1e9
    return {"client_cpu_s": total, "main_thread_cpu_s": main}


def reclaimed_mib():
    with open("/proc/vmstat") as file:
        counters = dict(map(str.split, file))
    return int(counters.get("pgsteal_file", 0)) * PAGE / MIB


class Meter:
    """The daemons' CPU time and the traffic since a workload began, or finished its preparation."""

    def __init__(self):
        self.cost = Cost()
        self.restart()

    def totals(self):
        client = link_bytes(A.link) if A.link else {}
        client |= client_cpu(A.client_pids) if A.client_pids else {}
        return {"daemon_cpu_s": self.cost.total(), "reclaimed_mib": reclaimed_mib(), **client}

    def restart(self):
        self.before = self.totals()

    def read(self):
        return {key: round(total - self.before[key], 4) for key, total in self.totals().items()}


def busy():
    f = open("/proc/stat").readline().split()
    v = [int(x) for x in f[1:9]]
    return (v[0] + v[1] + v[2]) / TICK, v[7] / TICK


def one(fn, cost):
    global METER
    name = fn.__name__
    r, w = os.pipe()
    own0 = os.times()
    (b0, s0), c0, k0, t0 = busy(), cost.total(), cost.kernel(), pc()
    cost.peak = 0
    sys.stdout.flush()
    pid = os.fork()
    if not pid:
        os.close(r)
        os.setpgid(0, 0)
        try:
            METER = Meter()
            d = fn()
        except Skip as e:
            d = {"skip": str(e)}
        except BaseException as e:
            d = {"error": f"{type(e).__name__}: {e}"[:400]}
        os.write(w, json.dumps(d).encode())
        os._exit(0)
    os.close(w)
    limit = LIMIT.get(name, 120)
    d = None
    killer = threading.Timer(limit, lambda: os.killpg(pid, signal.SIGKILL))
    killer.start()
    buf = b""
    while True:
        k = os.read(r, 65536)
        if not k:
            break
        buf += k
    os.close(r)
    os.waitpid(pid, 0)
    killer.cancel()
    d = json.loads(buf) if buf else {"error": f"killed after {limit} s"}
    own1 = os.times()
    wl = (own1.children_user + own1.children_system) - (own0.children_user + own0.children_system)
    me = (own1.user + own1.system) - (own0.user + own0.system)
    dc = cost.total() - c0
    kc = cost.kernel() - k0
    b1, s1 = busy()
    d = {
        "w": name,
        **d,
        "wall_s": round(pc() - t0, 2),
        "daemon_cpu_s": d.get("daemon_cpu_s", round(dc, 2)),
        "wl_cpu_s": round(wl, 2),
        "kernel_cpu_s": round(kc, 2),
        "foreign_cpu_s": round(max(0, b1 - b0 - dc - wl - me - kc), 2),
        "steal_s": round(s1 - s0, 2),
        "rss_mib": round(cost.peak / MIB),
    }
    d.update(peer=A.peer, run=A.run, prio=bool(os.environ.get("BENCH_NICE")))
    return d


def main():
    global A
    ap = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    ap.add_argument("mount", nargs="?")
    ap.add_argument("--only", default="")
    ap.add_argument("--skip", default="")
    ap.add_argument("--peer", default="")
    ap.add_argument("--run", type=int, default=1)
    ap.add_argument("--remount", default="", help="shell command that unmounts and mounts again")
    ap.add_argument(
        "--pids", default="", help="shell command that prints the pids of daemons and client"
    )
    ap.add_argument("--client-pids", default="", help="like --pids, for the client alone")
    ap.add_argument("--link", default="", help="shell command that prints a /proc/net/dev")
    ap.add_argument("--scratch", help="local directory that keeps inputs for later runs")
    ap.add_argument("--scale", type=float, default=1.0, help="factor for sizes and durations")
    ap.add_argument("--cap", type=float, default=20, help="seconds after which a timed loop ends")
    ap.add_argument("--suffix", default="", help="appended to the name of MOUNT_DIR/wl")
    ap.add_argument("--warm", action="store_true", help="do not drop the caches at the start")
    ap.add_argument(
        "--reuse-initdb",
        action="store_true",
        help="leave the large databases in MOUNT_DIR for later runs",
    )
    ap.add_argument("--keep", action="store_true", help="leave the files there at the end")
    ap.add_argument("--list", action="store_true")
    A = ap.parse_args()
    if A.list:
        for f in ORDER:
            print(f"{f.__name__:20s} {' '.join(f.__doc__.split())}")
        return
    if not A.mount:
        ap.error("MOUNT_DIR is missing")
    with tempfile.TemporaryDirectory(prefix="workload-") as scratch:
        os.chmod(scratch, 0o755)  # PostgreSQL runs as a user of its own
        A.scratch = A.scratch or scratch
        run_selected()


def run_selected():
    only = set(filter(None, A.only.split(",")))
    skip = set(filter(None, A.skip.split(",")))
    A.dir = os.path.join(os.path.abspath(A.mount), "wl" + A.suffix)
    shutil.rmtree(A.dir, ignore_errors=True)
    os.makedirs(A.dir)
    warm_up_mount()
    if not A.warm:
        drop_caches()
    cost = Cost()
    if A.pids:
        threading.Thread(target=cost.loop, daemon=True).start()
    t, c = pc(), cost.total()
    peak = 0
    print(
        json.dumps(
            {
                "w": "_start",
                "peer": A.peer,
                "run": A.run,
                "time": time.strftime("%FT%TZ", time.gmtime()),
                "load": os.getloadavg(),
                "cpus": os.cpu_count(),
                "kernel": os.uname().release,
            }
        ),
        flush=True,
    )
    for f in ORDER:
        if (only and f.__name__ not in only) or f.__name__ in skip:
            continue
        d = one(f, cost)
        peak = max(peak, d["rss_mib"])
        print(json.dumps(d), flush=True)
    print(
        json.dumps(
            {
                "w": "_total",
                "peer": A.peer,
                "run": A.run,
                "secs": round(pc() - t, 1),
                "daemon_cpu_s": round(cost.total() - c, 1),
                "peak_rss_mib": peak,
                "load": os.getloadavg(),
            }
        ),
        flush=True,
    )
    cost.stop.set()
    if not A.keep:
        shutil.rmtree(A.dir, ignore_errors=True)


if __name__ == "__main__":
    main()
