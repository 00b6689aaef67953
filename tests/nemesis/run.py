"""Real programs run on a rig of machines while nodes, clients and the members change or fail.

    python -m tests.nemesis.run --minutes 20 --runs 3          # fresh seeds
    python -m tests.nemesis.run --seed 1 --release 7cfa7bd     # release 0.5, which must fail
    python -m tests.nemesis.run --block ext4                   # PostgreSQL on a block volume
    python -m tests.nemesis.run --clients m1 m2 m3 m4          # kill mounts below modelled files
    python -m tests.nemesis.run --clients m3 --once --faults kill_mount outage --release fe8673c

The last command tests release 0.7, which must fail with each of the two faults. All mounts use the
defaults for outages and for the death of their process.

A run checks that:

- no acknowledged update is lost and no read is stale, in files, keys and snapshots;
- within two minutes after the last fault, every program runs, every key is readable, and every
  change of members makes progress;
- a mount is fenced only if a rival took its lock, its files or its exclusivity;
- garbage collection deletes file data during the faults;
- the database's mount makes short writes and lane reads during the faults, as its counters show;
- the chunkservers complete all replicas by themselves, within five minutes after the last write;
- health becomes OK, and the checks of SQLite, git, PostgreSQL and `dfs fsck` pass;
- the file system of a block volume is clean, also in the snapshots that were taken during the faults.

The clients m1 to m4 run without the others, under the faults of `faults/of_processes.py`. Their
programs outlive the mount, and compare every read with a model. It requires every accepted write,
unless the mount's machine has lost its power. m1 and m2 (`--durable-close`) share a volume, m3 has
one to itself, and m4 mounts with `--exclusive`.

A seed fixes the order, the victims and the lengths of each lane's faults, but not their timing
against the programs. The command needs root, git, xfsprogs and PostgreSQL 15.
The exit status is 0 for clean runs, 1 for a violation, and 2 if the test itself has failed.
Start reading at `trial.py`.
"""

import argparse
import logging
import secrets
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.nemesis.clients import CLIENTS, MODELLED
from tests.nemesis.plan import Plan
from tests.nemesis.programs.modelled import PAIR
from tests.nemesis.trial import LANES, MODELLED_LANES, play
from tests.support.clusters.block_checks import CHECKS
from tests.support.clusters.localcluster import end_in_order
from tests.support.release_trees import unpack

log = logging.getLogger(__name__)

FAULTS = tuple(name for lane in LANES for name in lane.FAULTS)
MODELLED_FAULTS = tuple(name for lane in MODELLED_LANES for name in lane.FAULTS)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add(
        "--seed", type=int, default=secrets.randbelow(10**6), help="the first; default: a fresh one"
    )
    add("--runs", type=int, default=1, help="with consecutive seeds, until one fails")
    add("--minutes", type=float, default=20, help="of faults in each run")
    add("--once", action="store_true", help="stage each fault once, in order, instead")
    add("--release", metavar="COMMIT", help="test the daemons, mounts and clients of this commit")
    add("--logs", type=Path, help="the directory for logs and ledgers; default: a temporary one")
    names = sorted({*FAULTS, *MODELLED_FAULTS})
    add("--faults", nargs="+", choices=names, metavar="FAULT", help="%(choices)s")
    add("--lengths", nargs="+", type=float, default=Plan.lengths, help="of faults, in seconds")
    add(
        "--clients",
        nargs="+",
        choices=CLIENTS | MODELLED,
        default=list(CLIENTS),
        help="see clients.py",
    )
    add("--nodes", type=int, default=Plan.nodes, help="at least 3, and 4 to drain or remove one")
    add("--slowdown", type=float, default=1, help="stretch the programs' pauses and the deadlines")
    add("--out-after", default=Plan.out_after, help="30s lets the faults trigger self-healing")
    add("--block", choices=CHECKS, default="", help="put the database on such a block volume")
    options = parser.parse_args()
    is_modelled = not MODELLED.keys().isdisjoint(options.clients)
    clients, faults = (MODELLED, MODELLED_FAULTS) if is_modelled else (CLIENTS, FAULTS)
    options.faults = options.faults or faults
    if misfits := {*options.clients, *options.faults} - {*clients, *faults}:
        parser.error(
            f"m1 to m4 run alone, with faults of their own: omit {', '.join(sorted(misfits))}"
        )
    if len(set(PAIR) & set(options.clients)) == 1:
        parser.error("the clients m1 and m2 share a volume: add the other one")
    if "failover" in options.faults and not {"d1", "d2"} <= set(options.clients):
        parser.error("the fault `failover` needs the clients d1 and d2: add them, or use --faults")
    if not is_modelled and not {"c1", "c2"} & set(options.clients):
        parser.error("only the clients c1 and c2 produce garbage: add one of them to --clients")
    return options


def run_seeds(options: argparse.Namespace, tree: Path | None) -> int:
    top = (options.logs or Path(tempfile.mkdtemp(prefix="dfs-nemesis-logs-"))).resolve()
    for seed in range(options.seed, options.seed + options.runs):
        plan = Plan(
            seed,
            faults=tuple(options.faults),
            clients=tuple(options.clients),
            minutes=None if options.once else options.minutes,
            nodes=options.nodes,
            lengths=tuple(options.lengths),
            slowdown=options.slowdown,
            out_after=options.out_after,
            tree=tree,
            block=options.block,
        )
        logs = top / f"seed-{seed}"
        log.info("seed %d, with logs in %s", seed, logs)
        outcome = play(plan, logs)
        violations = outcome.violations()
        print(outcome.summary())
        print(f"violations of seed {seed}: {len(violations)}", *violations[:40], sep="\n  ")
        if violations:
            print(f"The logs and ledgers are in {logs}.")
            return 1
    return 0


def main() -> int:
    options = parse_arguments()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s", datefmt="%T")
    end_in_order()
    try:
        with tempfile.TemporaryDirectory(prefix="dfs-release-") as directory:
            factory = SimpleNamespace(mktemp=lambda _name: Path(directory))
            return run_seeds(options, options.release and unpack(options.release, factory))
    except Exception, pytest.skip.Exception:  # The rig skips if the host lacks something.
        log.exception("the test itself has failed")
        return 2


if __name__ == "__main__":
    sys.exit(main())
