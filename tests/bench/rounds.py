"""The throughput that a mount loses to automatic garbage collection, at one cycle a minute.

    .venv/bin/python tests/bench/rounds.py [--minutes N] [--only append,create,sqlite] [--files N]

Needs root: it mounts.  Three nodes on this machine, and --files files that a round has counted.  Each program
syncs small writes for --minutes, one after the other, and counts them every tenth of a second.  The speed while a
round runs, and in the 5 s after it, in which daemons tidy up what it has deleted, is compared with that in the
10 s before and after: so it does not matter that the machine is quicker in one minute than in the next.  The loss
is what that costs in a minute.
"""

import argparse
import json
import os
import sqlite3
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path[:0] = [str(Path(__file__).resolve().parents[1])]

import trio

from dfs.admin.nodes import reach
from dfs.base.clock import SystemClock
from tests.support.clusters.localcluster import LocalCluster, end_in_order

TICK = 0.1  # seconds
AFTER, BESIDE = 5.0, 10.0  # seconds after a cycle that count towards it; seconds of baseline


def append(place):
    """Appends of 4 KiB to a log that begins anew after 64 MiB."""
    with (place / "log").open("wb", buffering=0) as log:
        while True:
            if log.tell() >= 64 << 20:
                log.seek(0)
                log.truncate()
            log.write(b"x" * 4096)
            os.fsync(log.fileno())
            yield


def create(place):
    """New files of 4 KiB, each of which replaces one of some time ago."""
    number = 0
    while True:
        number = (number + 1) % 2000
        with (place / f"{number}.new").open("wb", buffering=0) as file:
            file.write(os.urandom(4096))
            os.fsync(file.fileno())
        (place / f"{number}.new").rename(place / f"{number}")
        yield


def sqlite(place):
    """Transactions that change one row of 10,000, with a write-ahead log."""
    with sqlite3.connect(place / "db", isolation_level=None) as db:
        db.execute("pragma journal_mode = wal")
        db.execute("pragma synchronous = full")
        db.execute("create table t (k integer primary key, v blob)")
        db.execute("begin")
        db.executemany("insert into t values (?, ?)", ((k, bytes(100)) for k in range(10_000)))
        db.execute("commit")
        k = 0
        while True:
            k = (k * 31 + 17) % 10_000
            db.execute("update t set v = ? where k = ?", (os.urandom(100), k))
            yield


PROGRAMS = {program.__name__: program for program in (append, create, sqlite)}


def count(name, place, seconds):
    """Run a program, and print its start time and its operations in each tick."""
    clock, steps = SystemClock(), PROGRAMS[name](Path(place))
    next(steps)  # it is ready then
    began = clock.time_ns() / 1e9
    ticks = [0] * int(seconds / TICK)
    for _ in steps:
        tick = int((clock.time_ns() / 1e9 - began) / TICK)
        if tick >= len(ticks):
            break
        ticks[tick] += 1
    print(json.dumps((began, ticks)))


async def watch(file, program):
    """(begin, end) of each round until the program ends."""
    rounds = {}
    async with reach(file) as cluster:
        while program.poll() is None:
            for node in cluster.get_map().nodes:
                (collects, last, _), _ = await cluster.rpc.call(
                    node.metadata_addr, "gc.status", timeout=10.0
                )
                if collects and last:
                    began = last["began"] / 1e9
                    rounds[last["round"]] = began, began + last["took"]
            await trio.sleep(1)
    return sorted(rounds.values())


def compare(began, ticks, rounds):
    """Return (baseline rate, rate during the cycle, duration) for each fully observed GC cycle."""

    def speed(start, end):
        found = ticks[round((start - began) / TICK) : round((end - began) / TICK)]
        return statistics.mean(found) / TICK

    found = []
    for start, end in rounds:
        end += AFTER
        if start - BESIDE >= began and end + BESIDE <= began + len(ticks) * TICK:
            beside = (speed(start - BESIDE, start) + speed(end, end + BESIDE)) / 2
            found.append((beside, speed(start, end), end - start))
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--only", default=",".join(PROGRAMS))
    parser.add_argument("--files", type=int, default=20_000)
    parser.add_argument("--count", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.count:
        count(args.count[0], args.count[1], float(args.count[2]))
        return
    with tempfile.TemporaryDirectory(prefix="dfs-bench-") as base:
        Path(base).chmod(0o755)
        cluster = LocalCluster(Path(base) / "c")
        try:
            cluster.init().up()
            cluster.dfs("volume", "create", "bench")
            mount = cluster.mount("bench", Path(base) / "mnt")
            for i in range(args.files):
                if i % 1000 == 0:
                    (mount / f"d{i // 1000}").mkdir()
                (mount / f"d{i // 1000}" / f"{i}").write_bytes(b"%d" % i * 1000)
            cluster.dfs("gc", "run")
            print("| program | rounds | beside them | in their time | seconds | loss in a minute |")
            print("|---|---|---|---|---|---|")
            for name in args.only.split(","):
                (mount / name).mkdir()
                command = [sys.executable, __file__, "--count", name, str(mount / name)]
                with subprocess.Popen(
                    [*command, str(args.minutes * 60)], stdout=subprocess.PIPE
                ) as program:
                    rounds = trio.run(watch, cluster.dir / "cluster.json", program)
                    began, ticks = json.load(program.stdout)
                found = compare(began, ticks, rounds)
                beside, within, lasts = (statistics.mean(row) for row in zip(*found, strict=True))
                loss = statistics.mean((1 - w / b) * length / 60 for b, w, length in found)
                print(
                    f"| {name} | {len(found)} | {beside:.0f}/s | {within:.0f}/s | {lasts:.1f}"
                    f" | {loss:.1%} |",
                    flush=True,
                )
        finally:
            cluster.destroy()


if __name__ == "__main__":
    end_in_order()
    main()
