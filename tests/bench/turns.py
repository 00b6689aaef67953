"""Workloads of `workload.py` on two mounts in turns, and a table of how they compare.

Turns are taken after each workload, or after several with a comma between them, which may need each other's files.
"""

import statistics

from compare import SLOW_IS_BIG, run_workload

WORKLOADS = (
    "seq_write,seq_read_cold,rand_read_4k,rand_write_4k fsync_append small_create_fsync"
    " small_create,small_read_cold,stat_cold,readdir_1k,rename,unlink git sqlite_wal"
)


def take_turns(mounts, workloads, runs, found=None):
    """{(workload, unit): {name: [(rate, CPU seconds of an operation)]}}, added to what was `found`.

    `mounts`: name -> (directory, the pids whose CPU time counts).
    """
    found = {} if found is None else found
    names = list(mounts)
    for run in range(runs):
        for together in workloads.split():
            for name in names if run % 2 == 0 else reversed(names):
                where, pids = mounts[name]
                options = "--pids", f"echo {' '.join(map(str, pids))}"
                for row in run_workload(where, name, run, ["--only", together], options):
                    if row.get("rate"):
                        rates = found.setdefault((row["w"], row["unit"]), {})
                        done = row["rate"] * row["secs"] if "secs" in row else 1
                        rates.setdefault(name, []).append((row["rate"], row["daemon_cpu_s"] / done))
    return found


def show(found, first, second):
    """Ratios are `first` to `second`, medians of the runs.

    Above 1 for the rate, and below 1 for the CPU time, is in favour of `first`.
    """
    print(f"| workload | unit | {first} | {second} | rate | CPU time |\n|---|---|---|---|---|---|")
    for (workload, unit), rates in found.items():
        (ours, our_cpu), (theirs, their_cpu) = (
            [statistics.median(column) for column in zip(*rates[name], strict=True)]
            for name in (first, second)
        )
        ratio = theirs / ours if workload in SLOW_IS_BIG else ours / theirs
        cpu = f"{our_cpu / their_cpu:.2f}" if their_cpu else ""
        print(f"| {workload} | {unit} | {ours:,.0f} | {theirs:,.0f} | {ratio:.2f} | {cpu} |")
