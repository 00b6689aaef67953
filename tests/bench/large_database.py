"""Whether a large PostgreSQL database keeps its speed, and can then be moved and restored.

    .venv/bin/python tests/bench/large_database.py [--scale 340] [--periods 12] [--seconds 300]

Needs root.  The machines are those of `rivals.py`, and the claim has the defaults of its `--class`.
The default scale gives 5 GB.  PostgreSQL begins a checkpoint in each period.  A period's row has
the costs of one transaction, and then the levels at its end.  Tree nodes, metadata and chunks are
those of one node.  Live metadata omits the old versions that the store has not compacted yet.
The script then compares the last third of the periods with the middle third.
Space can level off only after the span of the history, so `--history` should fit into a third.
Data that is replaced between two GC cycles stays for a day.  `--collect` scales that down too.

The client machine then loses power under load, and another one takes the volume over.  The script
verifies the acknowledged rows, a `pg_basebackup`, and the restored copy of a dfs backup.
"""

import argparse
import contextlib
import re
import shutil
import statistics
import sys
import threading
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE)]

from deployed import meters
from deployed.claims import BLOCK, DATABASE
from deployed.dfs_cluster import Dfs
from deployed.live_rows import live_bytes
from deployed.system import CLIENT

from tests.support.clusters.localcluster import ROOT, end_in_order
from tests.support.services.postgresserver import Postgres, directory
from tests.support.waiting import wait_until

VOLUME = "db"
STANDBY = "standby"
CLAIMS = {claim.storage_class: claim for claim in (DATABASE, BLOCK)}
TIMEOUT = 3600  # seconds for a step that reads or writes the whole database
SHORTEST_CHECKPOINT = 30  # seconds between checkpoints that PostgreSQL accepts


@contextlib.contextmanager
def step(name):
    began = time.monotonic()
    yield
    print(f"{name} took {time.monotonic() - began:.0f} s.", flush=True)


def mount(system, claim, volume, machine):
    """Mount a claim, and return its data directory."""
    where = system.base / f"{volume}-{machine}"
    system.cluster.mount(volume, where, *claim.mount_flags(), beside=machine)
    shutil.chown(where, "postgres", "postgres")
    return where / "data"


@contextlib.contextmanager
def running(pg):
    try:
        pg.start()
        yield pg
    finally:
        if pg.server and pg.server.poll() is None:
            pg.kill()


def run_periods(system, pg, arguments):
    table = meters.Table("Period")
    rate = [f"--rate={arguments.rate}"] if arguments.rate else []
    for number in range(1, arguments.periods + 1):
        before = meters.costs(system)
        if arguments.collect and number % arguments.collect == 0:
            system.cluster.dfs("gc", "run")
        report = pg.run("pgbench", "-n", "-c", 4, "-T", arguments.seconds, *rate).stdout
        transactions = int(re.search(r"actually processed: (\d+)", report)[1])
        each = meters.costs_since(before, system, transactions)
        levels = meters.levels(system) | {"Live metadata, MiB": live_bytes(system) / meters.MIB}
        table.add(number, {"tps": transactions / arguments.seconds} | each | levels)
    if third := arguments.periods // 3:
        middle = mean_of(table.rows[-2 * third : -third])
        last = mean_of(table.rows[-third:])
        ratios = {name: last[name] / (middle[name] or float("nan")) for name in middle}
        table.add("Middle third", middle)
        table.add("Last third", last)
        table.add("Last / middle", ratios)


def mean_of(rows):
    return {name: statistics.mean(row[name] for row in rows) for name in rows[0]}


def cut_power_under_load(system, pg):
    """Return the rows that the server has acknowledged."""
    pg.sql("CREATE TABLE acked (writer int, n int)")
    acknowledged = set()
    stopping = threading.Event()
    writer = threading.Thread(target=pg.writer, args=(acknowledged, stopping), daemon=True)
    writer.start()
    wait_until(lambda: len(acknowledged) >= 500, 300, "the server commits rows")
    system.rig[CLIENT].power_off()
    stopping.set()
    writer.join()
    return acknowledged


def check_rows(pg, acknowledged):
    lines = pg.sql("SELECT writer, n FROM acked").splitlines()
    lost = acknowledged - {tuple(map(int, line.split("|"))) for line in lines}
    assert not lost, f"{len(lost)} acknowledged rows are lost"


def back_up_and_restore(system, pg, restored):
    target = pg.base / "backup"
    with step("pg_basebackup, with its verification,"):
        pg.run("pg_basebackup", "--checkpoint=fast", "-D", target)
        pg.run("pg_verifybackup", target)
    shutil.rmtree(target)
    target.mkdir()
    dfs = system.cluster.dfs
    with step("The dfs backup"):
        dfs("backup", "add", VOLUME, "--to", target)
        dfs("backup", "run", beside=STANDBY, timeout=TIMEOUT)
    stored = sum(path.stat().st_size for path in target.rglob("*"))
    print(f"The backup has {stored / meters.MIB:,.0f} MiB.")
    with step("The restore"):
        dfs("backup", "restore", VOLUME, restored, "--from", target, timeout=TIMEOUT)


def measure(system, base, arguments):
    claim = CLAIMS[arguments.storage_class]
    checkpoints = f"--checkpoint_timeout={max(arguments.seconds, SHORTEST_CHECKPOINT)}"

    def server(volume, machine):
        return Postgres(base, mount(system, claim, volume, machine), checkpoints, timeout=TIMEOUT)

    system.provide(VOLUME, claim)
    if arguments.history:
        system.cluster.dfs("volume", "set", "--history", arguments.history, VOLUME)
    system.rig.add(STANDBY)
    with running(server(VOLUME, CLIENT).create()) as pg:
        with step("Loading"):
            pg.run("pgbench", "-i", "-s", arguments.scale)
            pg.sql("CREATE EXTENSION amcheck")
            pg.sql("CHECKPOINT")
        run_periods(system, pg, arguments)
        acknowledged = cut_power_under_load(system, pg)
    with contextlib.ExitStack() as stack:
        with step("The new mount, with PostgreSQL's recovery,"):
            pg = stack.enter_context(running(server(VOLUME, STANDBY)))
        check_rows(pg, acknowledged)
        back_up_and_restore(system, pg, "restored")
    with running(server("restored", STANDBY)) as pg, step("pg_amcheck of the restored copy"):
        check_rows(pg, acknowledged)
        pg.check_pgbench()


def main():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--scale", type=int, default=340, help="pgbench's scale factor")
    parser.add_argument("--periods", type=int, default=12)
    parser.add_argument("--seconds", type=int, default=300, help="the length of a period")
    parser.add_argument("--class", dest="storage_class", choices=CLAIMS, default="dfs-db")
    parser.add_argument("--history", help="a retention policy (default: that of the class)")
    parser.add_argument("--collect", type=int, metavar="N", help="`dfs gc run` every N periods")
    parser.add_argument("--rate", type=int, help="transactions a second (default: no limit)")
    parser.add_argument("--checkout", type=Path, default=ROOT, help="of another version of dfs")
    arguments = parser.parse_args()
    end_in_order()
    with directory() as base, Dfs(base / "dfs", arguments.checkout) as system:
        measure(system, base, arguments)


if __name__ == "__main__":
    main()
