"""Where the time of one synced append goes, in this version and in others.

    .venv/bin/python tests/bench/timeline.py [--turns N] [CHECKOUT ...]    needs root: it mounts

A program appends 4 KiB and syncs, on each version in turn.  All processes note when they send, receive and sync
(`stamps/`).  Shown are medians in microseconds, of the appends during which nothing else was sent.
"""

import argparse
import contextlib
import json
import os
import signal
import statistics
import sys
import tempfile
import time
from bisect import bisect_left
from itertools import pairwise
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent), str(HERE)]

from systems import running

from tests.support.clusters.localcluster import ROOT, end_in_order

APPENDS = 100  # in one turn
# The events of each process in a commit, with the processes in order of their first event.
KEEPER = ["receive", "sync", "synced", "send"]  # a voter, or a witness
BY_JOURNAL = [["send", "receive"], ["receive", "send", "sync", "synced", "receive", "send"], KEEPER]
BY_INTENT = [["send", "send", "receive", "receive"], KEEPER, KEEPER]
STEPS = (
    "`write` is called, until the mount sends",
    "the leader wakes up and has the commit",
    "it checks it, and sends the entry",
    "a voter, or the later of two witnesses, wakes up and has it",
    "it writes it to its log",
    "its `fdatasync`, beside that of the other",
    "it sends its answer",
    "the leader has the answer",
    "it sends the verdict",
    "the mount wakes up and has it",
    "`fdatasync` returns",
    "all of it",
)


def append(path):
    """One turn: when each append began and ended."""
    with path.open("ab", buffering=0) as file:
        for _ in range(APPENDS):
            data, began = os.urandom(4096), time.monotonic()
            file.write(data)
            os.fdatasync(file.fileno())
            yield began, time.monotonic()


def stamps_of(cluster, folder):
    """(time, process, what) of all its processes, in order."""
    found = []
    for file in (cluster.dir / "run").glob("*.pid"):
        pid = int(file.read_text())
        os.kill(pid, signal.SIGRTMIN)
        path, give_up = Path(folder, str(pid)), time.monotonic() + 10
        while not path.exists() and time.monotonic() < give_up:
            time.sleep(0.01)
        found += [(at, pid, what) for at, what in json.loads(path.read_text())]
    return sorted(found)


def steps(stamps, began, ended):
    """Seconds of each of `STEPS` of one append; None if something else happened meanwhile."""
    done = {}
    for at, pid, what in stamps[bisect_left(stamps, (began,)) : bisect_left(stamps, (ended,))]:
        done.setdefault(pid, []).append((at, what))
    way = [[what for _, what in its] for its in done.values()]
    if way not in (BY_JOURNAL, BY_INTENT):
        return None
    mount, *nodes = ([at for at, _ in its] for its in done.values())
    if way == BY_JOURNAL:
        leader, voter = nodes
        times = began, mount[0], *leader[:2], *voter, *leader[-2:], mount[-1], ended
    else:  # the leader is not involved, so its steps take no time
        witness = max(nodes, key=lambda its: its[-1])
        times = began, *3 * mount[:1], *witness, *2 * witness[-1:], mount[-1], ended
    return [*(later - earlier for earlier, later in pairwise(times)), ended - began]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("others", type=Path, nargs="*", help="checkouts of other versions")
    parser.add_argument("--turns", type=int, default=20)
    args = parser.parse_args()
    trees, columns = [*args.others, ROOT], []
    with contextlib.ExitStack() as stack:
        folder = os.environ["DFS_STAMPS"] = stack.enter_context(tempfile.TemporaryDirectory())
        sides = [(*stack.enter_context(running(tree, HERE / "stamps")), []) for tree in trees]
        for _ in range(args.turns):
            for _, where, appends in sides:
                appends += append(where / "log")
        for tree, (cluster, _, appends) in zip(trees, sides, strict=True):
            stamps = stamps_of(cluster, folder)
            plain = [found for times in appends if (found := steps(stamps, *times))]
            if not plain:
                sys.exit(f"{tree}: no commit took the way that is looked for")
            print(f"{tree.name}: {len(plain)} of {len(appends)} appends")
            columns.append([f"{1e6 * statistics.median(s):,.0f}" for s in zip(*plain, strict=True)])
    print(f"| | {' | '.join(tree.name for tree in trees)} |\n|---|{'---|' * len(trees)}")
    for row in zip(STEPS, *columns, strict=True):
        print(f"| {' | '.join(row)} |")


if __name__ == "__main__":
    end_in_order()
    main()
