"""The steps of the large run. Each checks its result, and returns the units of work that it did."""

import contextlib
import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from random import Random

from dfs.base.codec import unpack
from dfs.monitor.observation import AuditResult
from tests.bench.large import contents as programs
from tests.bench.large.contents import EACH, SMALL, VOLUME
from tests.support.clusters.localcluster import free_ports

SAMPLES = 5000  # random accesses, at any size
TIMEOUT = 3600  # seconds to wait for the cluster's background work
RESIDUE = 32 << 20  # bytes of tables, and of chunks, that an empty node may keep
TABLES = "metadata/lsm/*.sst"
STEPS = {}


def step(function):
    STEPS[function.__name__] = function
    return function


def disk_usage(directory, pattern="**/*"):
    total = 0
    for path in directory.glob(pattern):
        with contextlib.suppress(FileNotFoundError):
            total += path.stat().st_blocks * 512
    return total


def until(condition, what):
    end = time.monotonic() + TIMEOUT
    while not (found := condition()):
        assert time.monotonic() < end, f"timed out: {what}"
        time.sleep(2)
    return found


class Run:
    """What a step works with."""

    def __init__(self, cluster, contents, meter):
        self.cluster, self.contents, self.meter = cluster, contents, meter
        self.base = cluster.dir.parent

    @contextlib.contextmanager
    def process(self, *words, status=0):
        command = [sys.executable, "-m", *map(str, words)]
        with subprocess.Popen(command, env=self.cluster.env, stdout=subprocess.PIPE) as child:
            try:
                yield child
                _, ended, usage = os.wait4(child.pid, 0)
            except BaseException:
                child.terminate()
                raise
        self.meter.note_peak("command", usage.ru_maxrss)
        assert os.waitstatus_to_exitcode(ended) == status, (words, ended)

    def dfs(self, *words):
        with (
            self.process("dfs.cli.main", *words) as child,
            (self.base / "output").open("ab") as log,
        ):
            log.write(output := child.stdout.read())
        return json.loads(output) if "--json" in words else output

    def write(self, program):
        file = self.cluster.dir / "cluster.json"
        with self.process(programs.__name__, program, self.contents.files, file) as child:
            child.stdout.read()

    def size(self, path):
        return self.dfs("stat", "--json", f"{VOLUME}:/{path}")["size"]

    @contextlib.contextmanager
    def mounted(self, *options):
        """A new mount, so that its caches are cold."""
        (point := self.base / "mnt").mkdir(exist_ok=True)
        self.dfs("mount", *options, VOLUME, point)
        try:
            yield point
        finally:
            self.dfs("umount", point)

    def read_files(self, top, count):
        for n in Random(count).sample(range(self.contents.files), count):
            assert (top / self.contents.path(n)).read_bytes() == self.contents.data(n), n

    def collector(self):
        """The name of the collecting node, and its last report."""

        async def ask(c):
            for node in c.get_map().nodes:
                (leads, report, _), _ = await c.rpc.call(
                    node.metadata_addr, "gc.status", timeout=60
                )
                if leads:
                    return node.name, report
            return None

        return until(lambda: self.cluster.ask(ask), "a node collects")

    def collect(self, done=lambda totals: True):
        """Run GC cycles until one has counted everything and left no garbage; return its totals."""
        began, asked_at = time.time_ns(), None

        def finished():
            nonlocal asked_at
            report = self.collector()[1]
            swept = report and report["began"] > began and report["swept"]
            if swept and not report["held_up"] and not report["unfinished"]:
                totals = report["totals"]
                if not totals["waiting"] and done(totals):
                    return totals
            if asked_at is None or report.get("round", 0) >= asked_at + 3:
                asked_at = report.get("round", 0)
                self.dfs("gc", "run")
            return None

        return until(finished, "garbage collection")


@step
def plant(run):
    """Store the tree of /tree, and let the collector count it."""
    run.dfs("volume", "create", VOLUME, "--history", "none")
    run.write("plant")
    assert run.size("tree") == len(run.contents.branches)
    assert run.collect()["nodes"] > run.contents.planted // 100
    return run.contents.planted


@step
def create(run):
    """Create the files of /wide."""
    run.write("create")
    assert run.size("wide") == len(run.contents.wide)
    run.collect()
    return len(run.contents.wide)


@step
def extend(run):
    """Write /huge."""
    run.write("extend")
    assert run.size("huge") == run.contents.huge
    run.collect()
    return run.contents.huge >> 22


@step
def mount(run):
    """Mount, read a file, and wait for the prefetch."""
    with run.mounted() as top:
        usage = os.statvfs(top)
        assert usage.f_files - usage.f_ffree == run.contents.inodes
        run.read_files(top, 1)
        time.sleep(5)
    return 1


@step
def lookup(run):
    """Open and read random files."""
    with run.mounted() as top:
        run.read_files(top, SAMPLES)
    return SAMPLES


def check_names(run, names):
    seen, wide = bytearray(len(run.contents.wide)), run.contents.wide
    for name in names:
        seen[wide.index(int(name.rpartition(b"file-")[2]))] += 1
    assert seen.count(1) == len(wide)
    return len(wide)


@step
def readdir(run):
    """List the names of /wide through a mount."""
    with run.mounted() as top, os.scandir(bytes(top / "wide")) as entries:
        return check_names(run, (entry.name for entry in entries))


@step
def readdir_stat(run):
    """List /wide through a mount with `stat`, up to 100,000 entries."""
    count = min(100_000, len(run.contents.wide))
    with run.mounted() as top, os.scandir(top / "wide") as entries:
        for entry in itertools.islice(entries, count):
            assert entry.stat().st_size == len(run.contents.data(int(entry.name[5:])))
    return count


@step
def ls(run):
    """List /wide with `dfs ls -l`."""
    with run.process("dfs.cli.main", "ls", "-l", f"{VOLUME}:/wide") as child:
        return check_names(run, child.stdout)


@step
def du(run):
    """Measure /wide with `dfs du`."""
    (usage,) = run.dfs("du", "--json", f"{VOLUME}:/wide")
    assert usage["files"] == len(run.contents.wide)
    return usage["files"]


@step
def seek(run):
    """Read /huge in 100 places, and search it for a hole."""
    size = run.contents.huge
    with run.mounted() as top, (top / "huge").open("rb", buffering=0) as file:
        for at in Random(1).sample(range(0, size, 4096), 100):
            assert os.pread(file.fileno(), 4096, at) == run.contents.huge_data(at, 4096), at
        assert file.seek(0, os.SEEK_HOLE) == size
    return size >> 22


@step
def snapshot(run):
    """Create a snapshot, change a file, and read the snapshot."""
    run.dfs("snapshot", "create", VOLUME, "before")
    with run.mounted("--snapshots") as top:
        path, data = run.contents.path(0), run.contents.data(0)
        (top / path).write_bytes(bytes(SMALL))
        assert (top / ".snapshots/before" / path).read_bytes() == data
        (top / path).write_bytes(data)
        run.read_files(top / ".snapshots/before", 100)
    return 1


@step
def fsck(run):
    """Check the volume and its snapshot."""
    assert run.dfs("fsck", "--json", VOLUME)["inodes"] == run.contents.inodes
    return run.contents.files


@step
def backup(run):
    """Make a full backup, which the command reads back and verifies."""
    (target := run.base / "backup").mkdir(exist_ok=True)
    run.dfs("backup", "add", VOLUME, "--to", target, "--replace")
    run.dfs("backup", "run", "--full")
    size = disk_usage(target)
    assert size > run.contents.files * SMALL + programs.PERIOD
    print(f"the backup has {size >> 20} MiB")
    run.dfs("backup", "remove", VOLUME)
    shutil.rmtree(target)
    return run.contents.files


@step
def restart(run):
    """Kill all daemons, start them, and read files."""
    run.cluster.kill_all()
    run.dfs("cluster", "up")
    with run.mounted() as top:
        run.read_files(top, 100)
    return 1


@step
def replace(run):
    """Destroy the node that collects garbage, replace it, and wait for a complete GC cycle."""
    cluster = run.cluster
    old, new = run.collector()[0], f"node{max(int(name[4:]) for name in cluster.nodes) + 1}"
    cluster.kill(old)
    shutil.rmtree(cluster.dir / old)
    port = free_ports(2)
    addresses = "--metadata", f"tcp://127.0.0.1:{port}", "--chunk", f"tcp://127.0.0.1:{port + 1}"
    run.dfs("cluster", "node", "replace", old, new, *addresses, "--host", f"host-{new}")
    epoch = run.dfs("cluster", "plan", "--json")["epoch"]
    run.dfs("cluster", "apply", "--epoch", epoch, "--wait", TIMEOUT)

    async def filled(c):  # The change needs only a quorum. `audit` counts all copies.
        for node in c.get_map().nodes:
            (workers,), _ = await c.rpc.call(node.metadata_addr, "node.workers", timeout=60)
            if any(w["name"] == "anti-entropy" and w["state"] != "waiting" for w in workers):
                return False
        return disk_usage(cluster.dir / new / "metadata/lsm") > run.contents.files * SMALL

    until(lambda: cluster.ask(filled), "the new node has its copies")
    assert run.collect()["nodes"] > run.contents.files // 100
    (other, *_) = set(cluster.nodes) - {old, run.collector()[0]}
    run.dfs("cluster", "down", other)  # every quorum now needs the new node
    with run.mounted() as top:
        run.read_files(top, 200)
    run.dfs("cluster", "up")
    return run.contents.files


@step
def audit(run):
    """Restart, and wait until the health worker has searched the volume for lost data."""
    run.dfs("cluster", "down")
    run.dfs("cluster", "up")

    async def results(c):  # `dfs health` would begin an audit of its own
        for node in c.get_map().nodes:
            _, data = await c.rpc.call(node.metadata_addr, "health.audits", timeout=60)
            if data and (rows := unpack(data)[1]):
                return [AuditResult(*fields) for _, *fields in rows]
        return []

    (result,) = until(lambda: run.cluster.ask(results), "the audit ends")
    assert result.clean, result
    run.collect()  # which checks all objects of restarted servers
    return run.contents.files


@step
def idle(run):
    """Do nothing for a minute, which includes a GC cycle."""
    time.sleep(60)
    assert not run.collector()[1]["held_up"]
    return 1


def remove(run, path):
    run.dfs("rm", "-r", f"{VOLUME}:/{path}")
    parent, _, name = path.rpartition("/")
    assert name.encode() not in run.dfs("ls", f"{VOLUME}:/{parent}").split()
    run.collect()  # which waits for the checkpoint


@step
def rm_huge(run):
    """Remove /huge."""
    remove(run, "huge")
    return run.contents.huge >> 22


@step
def rm_wide(run):
    """Remove /wide. From 100,000 names on, interrupt the first attempt."""
    if (count := run.size("wide")) >= 100_000:
        with run.process("dfs.cli.main", "rm", "-r", f"{VOLUME}:/wide", status=130) as child:
            time.sleep(6)
            child.send_signal(signal.SIGINT)
            began = time.monotonic()
        print(
            f"rm ended after {time.monotonic() - began:.1f} s, with {run.size('wide')} names left"
        )
    remove(run, "wide")
    return count


@step
def rm_tree(run):
    """Remove up to 100,000 files of /tree."""
    remove(run, "tree/d0")
    directories = len(run.contents.branches[0])
    with run.mounted() as top:
        usage = os.statvfs(top)
    left = run.contents.planted_inodes - 1 - directories * (1 + EACH)
    assert usage.f_files - usage.f_ffree == left
    return directories * EACH


@step
def delete(run):
    """Delete the volume with its snapshot, and collect garbage until the space has returned."""
    if VOLUME.encode() in run.dfs("volume", "list").split():
        run.dfs("volume", "delete", VOLUME, "--yes", "--force")
    run.collect(lambda totals: totals["nodes"] < 20 and not totals["chunks"])
    nodes = [run.cluster.dir / name for name in run.cluster.nodes]
    places = list(itertools.product(nodes, (TABLES, "chunks/**/*")))
    until(lambda: all(disk_usage(*place) < RESIDUE for place in places), "the space returns")
    return run.contents.files
