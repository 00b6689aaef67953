"""Workloads of `workload.py` on two mounts in turns, and a table of how they compare.

Turns are taken after each workload, or after several with a comma between them, which may need each other's files.

The speed of a shared machine changes severalfold within seconds.  The medians of two sides can therefore come from a
fast and a slow moment, and their ratio says little.  Only samples that were taken one after the other are divided.
"""

import json
import math
import statistics
import subprocess
import sys
from pathlib import Path

SLOW_IS_BIG = {"git"}  # the workloads whose rate is a duration
WORKLOADS = (
    "seq_write,seq_read_cold,rand_read_4k,rand_write_4k fsync_append small_create_fsync"
    " small_create,small_read_cold,stat_cold,readdir_1k,rename,unlink git sqlite_wal"
)


def run_workload(target, peer, run, options):
    """Run `workload.py` in the directory `target`, and return the rows of its workloads."""
    script = Path(__file__).with_name("workload.py")
    command = [sys.executable, script, target, "--peer", peer, "--run", run, *options]
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    rows = [row for row in map(json.loads, done.stdout.splitlines()) if row["w"][0] != "_"]
    for row in rows:
        shown = row.get("rate", row.get("error") or row.get("skip"))
        print(f"  {peer:6} {row['w']:20} {shown} {row.get('unit', '')}", file=sys.stderr)
    if done.returncode:
        print(done.stderr, file=sys.stderr)
    return rows


def in_turn(names, run, step=0):
    """The order of `names` in round `run`, for the workload with the number `step`.

    In as many rounds as there are names, each name has each position once.  Every other workload
    reverses the order, so that no system always inherits the background work of the same one.
    """
    names = list(names)[:: -1 if step % 2 else 1]
    first = (run + step // 2) % len(names)
    return names[first:] + names[:first]


def advantage(workload, ours, theirs):
    """The ratio of two results of a workload, which is above 1 if ours is better."""
    return theirs / ours if workload in SLOW_IS_BIG else ours / theirs


def mean_ratio(ratios):
    """The geometric mean as text, with its 95 % confidence interval if there are five ratios."""
    logs = [math.log(ratio) for ratio in ratios]
    mean, freedom = statistics.fmean(logs), len(logs) - 1
    if freedom < 4:
        return f"{math.exp(mean):.2f}"
    student = 1.96 + 2.4 / freedom + 3.4 / freedom**2  # within 1 % of the quantile of Student's t
    error = student * statistics.stdev(logs) / math.sqrt(len(logs))
    return f"{math.exp(mean):.2f} ({math.exp(mean - error):.2f} to {math.exp(mean + error):.2f})"


def take_turns(mounts, workloads, runs, found=None):
    """{(workload, unit): {name: [(rate, CPU seconds of an operation)]}}, added to what was `found`.

    `mounts`: name -> (directory, the pids whose CPU time counts).
    """
    found = {} if found is None else found
    for run in range(runs):
        for step, together in enumerate(workloads.split()):
            for name in in_turn(mounts, run, step):
                where, pids = mounts[name]
                hooks = "--pids", f"echo {' '.join(map(str, pids))}"
                for row in run_workload(where, name, run, ["--only", together, *hooks]):
                    if "error" in row or "corrupt" in row:
                        raise RuntimeError(f"a workload failed: {row}")
                    if row.get("rate"):
                        rates = found.setdefault((row["w"], row["unit"]), {})
                        done = row["rate"] * row["secs"] if "secs" in row else 1
                        rates.setdefault(name, []).append((row["rate"], row["daemon_cpu_s"] / done))
    return found


def show(found, first, second):
    """Print the median rates, and the mean ratios of `first` to `second` within a round.

    Above 1 for the rate, and below 1 for the CPU time, is in favour of `first`.
    """
    print(f"| workload | unit | {first} | {second} | rate | CPU time |\n|---|---|---|---|---|---|")
    for (workload, unit), rates in found.items():
        ours, theirs = (statistics.median(rate for rate, _ in rates[n]) for n in (first, second))
        pairs = list(zip(rates[first], rates[second], strict=True))
        ratio = mean_ratio(advantage(workload, a, b) for (a, _), (b, _) in pairs)
        costs = [a / b for (_, a), (_, b) in pairs if a and b]
        cpu = mean_ratio(costs) if len(costs) == len(pairs) else ""
        print(f"| {workload} | {unit} | {ours:,.0f} | {theirs:,.0f} | {ratio} | {cpu} |")
