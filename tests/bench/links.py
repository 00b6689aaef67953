#!/usr/bin/env python3
"""Measures how a mount, `dfs put` and `dfs get` use a link, and how long a fault stalls them.

    .venv/bin/python tests/bench/links.py [--only 'link-*,fsync'] [--ways mount] [--mib N] [--runs N]
    .venv/bin/python tests/bench/links.py --only unlimited --runs 3 --ceph --beside CHECKOUT

Each system has three servers and a client on a rig, as in `rivals.py`. Only the client's link is
limited. The data is random, writes end with `fsync`, and reads begin with empty caches.

    link-20, link-100, link-500   one file is written and read at so many Mbit/s
    unlimited                     the same without a limit
    fsync                         8 KiB are appended and synced beside a write at 100 Mbit/s
    streams                       sixteen files are read side by side
    ranges                        a mount reads one MiB of every sixteen, in random order
    dropped                       the client's connections vanish during a transfer at 100 Mbit/s
    hung-disk                     a server's disk hangs during such a transfer

Bytes on the link count both directions, with headers. A command's time includes its start-up. A
stall is the longest time without another MiB: read or synced by a mount's user, or on a command's
link. A cell has the median and the range of the runs. After a failure, the exit status is 1.
"""

import argparse
import contextlib
import fnmatch
import math
import os
import resource
import shutil
import statistics
import sys
import time
import traceback
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, partial
from pathlib import Path
from random import Random
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent), str(HERE)]

from deployed.ceph import CephFs
from deployed.claims import FILES, SHARED
from deployed.client import Client
from deployed.dfs_cluster import Dfs
from deployed.system import CLIENT, SERVERS
from rivals import make_base
from sharing import cpu_seconds
from systems import shell
from turns import in_turn

from tests.support.clusters.localcluster import end_in_order
from tests.support.waiting import wait_until

KIB, MIB = 1 << 10, 1 << 20
STREAMS = 16
FAULT_SECONDS = 30  # after which a fault ends, so that a stuck transfer does too


class MountAccess:
    """Copies the files of a local directory through a mount."""

    def __init__(self, system, claim, machine=CLIENT):
        self.system = system
        self.claim = claim
        self.client = Client(machine, system, machine)
        self.mount = self
        (self.top,) = self.client.mounts(claim)
        self._moved = 0

    @cached_property
    def on_server(self):
        """A mount with short-circuit reads."""
        return MountAccess(self.system, self.claim, SERVERS[0])

    def moved(self):
        return self._moved

    def write(self, source, *, sync_often=False):
        target = self.top / source.name
        target.mkdir()
        for path in source.iterdir():
            with path.open("rb") as original, (target / path.name).open("wb") as copy:
                while block := original.read(MIB):
                    copy.write(block)
                    copy.flush()
                    if sync_often:
                        os.fsync(copy)
                    self._moved += len(block)
                os.fsync(copy)

    def read(self, source):
        def read_file(path):
            with (self.top / source.name / path.name).open("rb", buffering=0) as file:
                while block := file.read(MIB):
                    self._moved += len(block)
                assert file.tell() == path.stat().st_size

        with ThreadPoolExecutor(STREAMS) as pool:
            list(pool.map(read_file, source.iterdir()))

    def empty_caches(self):
        shell(self.client.remount_command(self.claim, self.top))
        empty_server_caches(self.system)


class CommandAccess:
    """Copies them with `dfs put` and `dfs get`. `mount` is on the same machine."""

    def __init__(self, mount):
        self.system = mount.system
        self.mount = mount
        self._dfs("volume", "create", "commands")

    def moved(self):
        return link_bytes(self.system)

    def write(self, source, *, sync_often=False):
        self._dfs("put", "-r", source, f"commands:/{source.name}")

    def read(self, source):
        self._dfs("get", "-r", f"commands:/{source.name}", source / "copy")

    def empty_caches(self):
        empty_server_caches(self.system)

    def _dfs(self, *arguments):
        shell(self.system.command(self.system.rig[CLIENT], *arguments))


def empty_server_caches(system):
    system.settle()
    for disk in system.disks():
        disk.drop_caches()


@contextlib.contextmanager
def random_files(access, mib, count=1):
    """Yield a new local directory with files of `mib` MiB each."""
    directory = access.system.base / uuid.uuid4().hex
    directory.mkdir()
    try:
        for number in range(count):
            with (directory / str(number)).open("wb") as file:
                file.writelines(os.urandom(MIB) for _ in range(mib))
                os.fsync(file)
        yield directory
    finally:
        shutil.rmtree(directory)


def limited(access, mbit):
    return access.system.rig.network.limit(mbit, CLIENT) if mbit else contextlib.nullcontext()


def link_bytes(system):
    traffic = system.rig[CLIENT].traffic()
    return traffic.received + traffic.sent


def client_cpu(access):
    if access is access.mount:
        return cpu_seconds(access.system.rig[CLIENT].pids())
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return commands.ru_utime + commands.ru_stime


def main_thread_cpu(access):
    """The CPU seconds of the main threads of the processes that run on the client's machine."""
    nanoseconds = 0
    for pid in access.system.rig[CLIENT].pids():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # A helper has ended.
            nanoseconds += int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])
    return nanoseconds / 1e9


class Cost(NamedTuple):
    seconds: float
    cpu_seconds: float
    main_thread_seconds: float
    link_bytes: int


def cost_of(access, work):
    """Run `work`. Late replicas and read-ahead count for the bytes and the CPU time."""
    bytes_before = link_bytes(access.system)
    cpu_before = client_cpu(access)
    main_before = main_thread_cpu(access)
    began = time.monotonic()
    work()
    seconds = time.monotonic() - began
    for _ in range(4 * FAULT_SECONDS):
        carried = link_bytes(access.system)
        time.sleep(0.25)
        if link_bytes(access.system) - carried < 32 * KIB:
            break
    return Cost(
        seconds,
        cpu_seconds=client_cpu(access) - cpu_before,
        main_thread_seconds=main_thread_cpu(access) - main_before,
        link_bytes=link_bytes(access.system) - bytes_before,
    )


def longest_stall(access, work, mib, begin_fault):
    """Run `work`, and begin a fault when a quarter of its data has moved."""
    first = access.moved()
    with ThreadPoolExecutor(1) as pool:
        working = pool.submit(work)
        while access.moved() - first < mib * MIB / 4 and not working.done():
            time.sleep(0.005)
        with begin_fault():
            began = moved_at = time.monotonic()
            moved = access.moved()
            longest = 0.0
            while not working.done() and time.monotonic() - began < FAULT_SECONDS:
                time.sleep(0.05)
                longest = max(longest, time.monotonic() - moved_at)
                if access.moved() - moved >= MIB:
                    moved = access.moved()
                    moved_at = time.monotonic()
        working.result()
    if isinstance(access.system, Dfs):
        wait_until(access.system.cluster.works, 120, "the cluster has recovered", interval=2)
    return longest or math.nan  # The work has ended before the fault.


# Each row yields (what, value).


def copy(access, mib, mbit=0):
    def figures(verb, work):
        with limited(access, mbit):
            cost = cost_of(access, work)
        if mbit:
            yield f"{verb}, % of the link's rate", 100 * mib * MIB * 8 / cost.seconds / (mbit * 1e6)
        else:
            yield f"{verb}, MiB/s", mib / cost.seconds
            yield f"{verb}, client's CPU s per GiB", cost.cpu_seconds * 1024 / mib
            if access is access.mount:
                yield f"{verb}, main thread's CPU s per GiB", cost.main_thread_seconds * 1024 / mib
        yield f"{verb}, link bytes per byte", cost.link_bytes / (mib * MIB)

    with random_files(access, mib) as source:
        yield from figures("write", partial(access.write, source))
        access.empty_caches()
        yield from figures("read", partial(access.read, source))


def fsync_beside_copy(access, mib):
    times = []
    with (
        random_files(access, mib) as source,
        (access.mount.top / f"{source.name}.log").open("wb", buffering=0) as log,
        limited(access, 100),
        ThreadPoolExecutor(1) as pool,
    ):
        copying = pool.submit(access.write, source)
        while not (times and copying.done()):
            began = time.monotonic()
            log.write(os.urandom(8 * KIB))
            os.fsync(log)
            times.append(time.monotonic() - began)
            time.sleep(0.03)
        copying.result()
    yield "99th percentile, s", sorted(times)[math.ceil(0.99 * len(times)) - 1]
    yield "longest, s", max(times)
    yield "calls", len(times)


def streams(access, mib):
    each = math.ceil(mib / STREAMS)
    with random_files(access, each, STREAMS) as source:
        access.write(source)
        access.empty_caches()
        cost = cost_of(access, partial(access.read, source))
    yield "link bytes per byte", cost.link_bytes / (STREAMS * each * MIB)


def ranges(access, mib):
    if access is not access.mount:  # `dfs get` reads only whole files.
        return
    offsets = list(range(min(5, mib - 1) * MIB, mib * MIB, 16 * MIB))
    Random(1).shuffle(offsets)

    def read_ranges(path):
        for offset in offsets:
            with path.open("rb", buffering=0) as file:
                file.seek(offset)
                assert sum(len(file.read(MIB // 16)) for _ in range(16)) == MIB

    with random_files(access, mib) as source:
        access.write(source)
        access.empty_caches()
        cost = cost_of(access, partial(read_ranges, access.top / source.name / "0"))
    yield "link bytes per byte", cost.link_bytes / (len(offsets) * MIB)


def stalls(access, mib, begin_fault, where=""):
    with random_files(access, mib) as source, limited(access, 100):
        write = partial(access.write, source, sync_often=True)
        yield f"write{where}, stall in s", longest_stall(access, write, mib, begin_fault)
    with random_files(access, mib) as source:  # The first file lacks the replicas of a hung disk.
        access.write(source)
        access.empty_caches()
        with limited(access, 100):
            read = partial(access.read, source)
            yield f"read{where}, stall in s", longest_stall(access, read, mib, begin_fault)


def dropped(access, mib):
    yield from stalls(access, mib, partial(access.system.rig.network.drop_connections, CLIENT))


def hung_disk(access, mib):
    if not isinstance(access.system, Dfs):  # The rig does not control the raw devices of Ceph.
        return
    hang = access.system.rig[SERVERS[0]].disk.hang
    yield from stalls(access, mib, hang)
    if access is access.mount:
        yield from stalls(access.on_server, mib, hang, " on that server")


ROWS = {  # the function, and its default size in MiB
    "link-20": (partial(copy, mbit=20), 32),
    "link-100": (partial(copy, mbit=100), 160),
    "link-500": (partial(copy, mbit=500), 768),
    "unlimited": (copy, 512),
    "fsync": (fsync_beside_copy, 160),
    "streams": (streams, 384),
    "ranges": (ranges, 256),
    "dropped": (dropped, 96),
    "hung-disk": (hung_disk, 96),
}
WAYS = ("mount", "commands")


def matching(names, patterns):
    chosen = set()
    for pattern in patterns.split(","):
        if not (found := fnmatch.filter(names, pattern)):
            raise argparse.ArgumentTypeError(f"{pattern} matches none of {', '.join(names)}")
        chosen.update(found)
    return [name for name in names if name in chosen]


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    option = parser.add_argument
    option("--only", type=partial(matching, ROWS), default="*", help="patterns of rows")
    option("--ways", type=partial(matching, WAYS), default="*", help=" or ".join(WAYS))
    option("--mib", type=int, help="the size of each row's data, instead of its default")
    option("--runs", type=int, default=1)
    option("--shared", action="store_true", help="mount a ReadWriteMany claim")
    option("--beside", type=Path, metavar="CHECKOUT", help="also measure another version of dfs")
    option("--ceph", action="store_true", help="also measure CephFS")
    option("--keep", action="store_true", help="keep the logs")
    args = parser.parse_args()
    if args.beside and not (args.beside / "dfs/version.py").exists():
        parser.error(f"{args.beside} is not a checkout of dfs")
    if args.ceph and not all(map(shutil.which, CephFs.programs)):
        parser.error(f"CephFS needs: apt-get install {CephFs.packages}")
    return args


def start_columns(stack, args):
    """Start the systems, and return the ways to access them by their headings."""
    base = make_base(stack, args.keep)
    systems = {"dfs": Dfs}
    if args.beside:
        systems["dfs-other"] = partial(Dfs, checkout=args.beside.resolve())
    if args.ceph:
        systems["CephFS"] = CephFs
    columns = {}
    for name, make in systems.items():
        system = stack.enter_context(make(base / name))
        print(f"{name}: {system.describe()}", flush=True)
        mount = MountAccess(system, SHARED if args.shared else FILES)
        if "mount" in args.ways or make is CephFs:
            columns[f"{name} mount"] = mount
        if "commands" in args.ways and make is not CephFs:
            columns[f"{name} put, get"] = CommandAccess(mount)
    return columns


def cell(values):
    if len(values) < 2:
        return f"{values[0]:.2f}" if values else "-"
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def print_table(columns, results):
    print(f"\n| Row | Figure | {' | '.join(columns)} |\n{'|---' * (2 + len(columns))}|")
    for (row, what), values in results.items():
        print(f"| {row} | {what} | {' | '.join(cell(values[name]) for name in columns)} |")


def main():
    args = parse_arguments()
    results = defaultdict(lambda: defaultdict(list))
    status = 0
    with contextlib.ExitStack() as stack:
        columns = start_columns(stack, args)
        stack.callback(print_table, columns, results)
        for row in args.only:
            measure, mib = ROWS[row]
            for name in (name for run in range(args.runs) for name in in_turn([*columns], run)):
                try:
                    for what, value in measure(columns[name], args.mib or mib):
                        print(f"{row}, {name}: {what}: {value:.2f}", file=sys.stderr)
                        results[row, what][name].append(value)
                except OSError, RuntimeError, AssertionError:
                    print(f"{row} has failed for {name}:\n{traceback.format_exc(-1)}", flush=True)
                    status = 1
                columns[name].system.settle()
    return status


if __name__ == "__main__":
    end_in_order()
    sys.exit(main())
