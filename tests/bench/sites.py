"""Mirrors and sites that are far apart: how long a change takes, and what replication costs.

    .venv/bin/python tests/bench/sites.py [--files 10000,100000] [--kinds site,mirror] [--mib 256]

Needs root.  Two clusters of one node run in network namespaces, `--round-trip` ms apart and with TLS.
One volume grows to each number of files, with 100 bytes per file and 100 files per directory.  For each
kind of link, a clone of it is linked to the other cluster, with new worker processes.  A change is
visible when an open library session at the other cluster reads it.  The CPU time of a change includes
the idle load until both workers are at rest.  A pair of figures is "sender, receiver".
"""

import argparse
import contextlib
import os
import random
import re
import statistics
import sys
import tempfile
import time
from pathlib import Path

import trio

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import dfs
import dfs.blocking
from dfs.client.posix.namespace import Caller
from dfs.geo.site import LINGER
from tests.support.clusters.geoclusters import scrape, sites_on
from tests.support.clusters.localcluster import end_in_order, wait_gone
from tests.support.rig.machines import Rig

MIB, SIZE, PER_DIRECTORY = 1 << 20, 100, 100
LIMIT = 3600  # seconds for any one step
SETTLE = 3  # seconds after which the cycles that follow a change have ended


def inside(site):
    """Move this thread, and the threads that it starts, into the network namespace of a site."""
    return site.rig[site.name].entered()


@contextlib.contextmanager
def opened(site, volume, mode):
    file = site.dir / "cluster.json"
    with inside(site), dfs.blocking.open_volume(file, volume, mode=mode, timeout=120) as session:
        yield session


def path_of(number):
    return f"/d{number // PER_DIRECTORY}/f{number}"


async def fill(site, numbers):
    async with dfs.open_volume(site.dir / "cluster.json", "v", mode="rwx", timeout=120) as volume:
        fs = volume.fs
        for number in numbers:
            directory, name = os.path.split(path_of(number))
            if number == numbers[0] or number % PER_DIRECTORY == 0:
                await volume.mkdir(directory, parents=True)
                parent = (await volume.stat(directory)).ino
            _, handle = await fs.create(parent, name.encode(), 0o644, Caller(0, 0))
            await fs.write(handle, 0, os.urandom(SIZE))
            await fs.flush(handle)
            await fs.release(handle)


def cpu_seconds(pid):
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_mib(pid):
    return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) / 1024


def received_bytes(pid):
    """What the network device of a process's machine has received."""
    return int(re.search(r"eth0:\s*(\d+)", Path(f"/proc/{pid}/net/dev").read_text())[1])


def journal_batches(site, address):
    with inside(site):
        return next(s.value for s in scrape(address) if s.name == "dfs_journal_batches_total")


def growth(read, subjects):
    """A function that says by how much `read` of each subject has grown since now, times a factor."""
    before = [(subject, read(subject)) for subject in subjects]
    return lambda factor=1: [factor * (read(subject) - old) for subject, old in before]


class MeasuredLink:
    """A linked volume. Each measurement yields (label, figures)."""

    def __init__(self, sites, kind, files):
        self.sites, self.kind, self.files = sites, kind, files
        self.here, self.there = sites
        self.volume = f"{kind}-{files}"
        self.workers = []

    def fetched_bytes(self, site):
        return site.json(self.kind, "status", self.volume)["peers"][0]["fetched_bytes"]

    def first_copy(self):
        self.here.dfs("volume", "clone", "v", self.volume)
        self.here.add(self.kind, self.volume, self.there)
        began = time.monotonic()
        self.here.wait(self.kind, self.volume, LIMIT)
        yield "First copy: s", [time.monotonic() - began]
        self.workers = [site.worker()[1] for site in self.sites]
        yield "First copy: CPU time of the workers, s", map(cpu_seconds, self.workers)
        yield "First copy: peak memory of the workers, MiB", map(peak_mib, self.workers)

    def changes(self, count):
        chance, delays = random.Random(1), []
        with (
            opened(self.here, self.volume, "rw") as writer,
            opened(self.there, self.volume, "ro") as reader,
        ):
            fetched = growth(self.fetched_bytes, [self.there])
            cpu, traffic = growth(cpu_seconds, self.workers), growth(received_bytes, self.workers)
            for _ in range(count):
                path, content = path_of(chance.randrange(self.files)), os.urandom(SIZE)
                writer.write_bytes(path, content)
                began = time.monotonic()
                while reader.read_bytes(path) != content:
                    assert time.monotonic() < began + LIMIT, "the change does not arrive"
                    time.sleep(0.05)
                delays.append(time.monotonic() - began)
                time.sleep(chance.uniform(SETTLE / 2, SETTLE))  # out of step with the cycles
            yield (
                "One change: visible, median and maximum, s",
                (statistics.median(delays), max(delays)),
            )
            yield "One change: CPU time of the workers, ms", cpu(1000 / count)
            yield "One change: received from the network, KiB", traffic(1 / 1024 / count)
            yield "One change: `fetched` in the status, bytes", fetched(1 / count)

    def steer_collectors(self, flag):
        for site in self.sites:
            site.dfs("node", "workers", site.name, flag, "collect")

    def idle(self, seconds):
        self.steer_collectors("--pause")  # GC cycles write to the journals of any cluster.
        addresses = {site: site.metrics_address() for site in self.sites}  # This opens a session.
        time.sleep(SETTLE + (LINGER if self.kind == "site" else 0))
        batches = growth(lambda site: journal_batches(site, addresses[site]), self.sites)
        daemons = growth(cpu_seconds, [site.pid(site.name, "metadata") for site in self.sites])
        cpu, traffic = growth(cpu_seconds, self.workers), growth(received_bytes, self.workers)
        time.sleep(seconds)
        yield "Idle: CPU load of the workers, %", cpu(100 / seconds)
        yield "Idle: CPU load of the metadata daemons, %", daemons(100 / seconds)
        yield "Idle: received from the network, KiB/s", traffic(1 / 1024 / seconds)
        yield f"Idle: journal writes in {seconds} s", batches()
        self.steer_collectors("--resume")

    def large_file(self, mib):
        self.there.dfs(self.kind, "pause", self.volume)
        with opened(self.here, self.volume, "rw") as writer, writer.open("/large", "wb") as file:
            for _ in range(mib):
                file.write(os.urandom(MIB))
        time.sleep(SETTLE)
        with opened(self.there, self.volume, "ro") as reader:
            self.there.dfs(self.kind, "resume", self.volume)
            began, traffic = time.monotonic(), growth(received_bytes, self.workers[1:])
            while not (reader.exists("/large") and reader.stat("/large").size == mib * MIB):
                assert time.monotonic() < began + LIMIT, "the file does not arrive"
                time.sleep(0.1)
            yield f"A file of {mib} MiB: MiB/s", [mib / (time.monotonic() - began)]
            yield f"A file of {mib} MiB: seconds", [time.monotonic() - began]
            yield f"A file of {mib} MiB: received from the network, MiB", traffic(1 / MIB)

    def remove(self):
        for site in self.sites:
            site.remove(self.kind, self.volume)
        for pid in self.workers:
            wait_gone(pid, 120)


def measure(link, args):
    yield from link.first_copy()
    yield from link.changes(args.changes)
    if args.idle:
        yield from link.idle(args.idle)
    if args.mib:
        yield from link.large_file(args.mib)
    yield "Load average of the machine", os.getloadavg()[:1]
    link.remove()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--files", default="10000,100000", help="sizes of the volume")
    parser.add_argument("--kinds", default="site,mirror")
    parser.add_argument("--round-trip", type=float, default=100, help="ms")
    parser.add_argument("--changes", type=int, default=8, help="single changes to measure")
    parser.add_argument("--idle", type=int, default=20, help="seconds; 0 skips it")
    parser.add_argument("--mib", type=int, default=256, help="of the large file; 0 skips it")
    parser.add_argument("--mbit", type=float, default=0, help="limits the line in each direction")
    args = parser.parse_args()
    end_in_order()
    filled = 0
    with (
        tempfile.TemporaryDirectory(prefix="dfs-bench-") as base,
        Rig(base, ["seoul", "virginia"]) as rig,
        sites_on(rig) as sites,
    ):
        rig.network.delay(args.round_trip / 2000)
        if args.mbit:
            rig.network.limit(args.mbit, "seoul")
        sites[0].dfs("volume", "create", "v")
        print("| Link | Files | Measurement | Result |\n|---|---|---|---|")
        for files in sorted(map(int, args.files.split(","))):
            with inside(sites[0]):
                trio.run(fill, sites[0], range(filled, files))
            filled = files
            for kind in args.kinds.split(","):
                for label, figures in measure(MeasuredLink(sites, kind, files), args):
                    result = ", ".join(f"{round(figure, 1):g}" for figure in figures)
                    print(f"| {kind} | {files:,} | {label} | {result} |", flush=True)


if __name__ == "__main__":
    main()
