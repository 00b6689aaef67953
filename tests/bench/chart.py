"""Draws the ratios of `rivals.py` as the chart of the README.  Needs the `bench` extra.

    .venv/bin/python tests/bench/chart.py results.jsonl docs/ratios.svg

A bar leads from 1 to the median of the rounds, and a line shows their range.  The chart leaves out
the results with a network delay.
"""

import argparse
import sys
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parents[1]), str(HERE.parent), str(HERE)]

import matplotlib as mpl
import results
from matplotlib.figure import Figure

LABELS = {
    "small_create": "Creating small files",
    "untar": "Unpacking with tar",
    "git": "Git",
    "seq_write": "Sequential write",
    "seq_read_cold": "Sequential cold read",
    "rand_write_4k": "Random writes",
    "rand_read_4k": "Random cold reads",
    "fsync_append": "Synced appends",
    "sqlite_wal": "SQLite with WAL",
    "pgbench": "PostgreSQL",
    "create_own_4m": "4 mounts: new files in own directories",
    "fsync_own_4m": "4 mounts: synced appends",
    "create_shared_4m": "4 mounts: new files in one directory",
    "read_once_4m": "4 mounts: first reads",
    "maildir_4m": "4 mounts: one maildir",
    "create_shared_16m": "16 mounts: new files in one directory",
}
FASTER = "#4c8fc7"
SLOWER = "#e8973a"
TICKS = (0.25, 0.5, 1, 2, 4, 8)


def draw(ratios_by_label):
    figure = Figure(figsize=(7.5, 4.6), layout="constrained")
    axes = figure.subplots()
    for label, ratios in sorted(ratios_by_label.items(), key=lambda item: median(item[1])):
        middle = median(ratios)
        row = f"{label}   {middle:.2f}"
        axes.barh(row, middle - 1, left=1, color=FASTER if middle >= 1 else SLOWER)
        axes.hlines(row, min(ratios), max(ratios), color="black", linewidth=0.8)
    axes.axvline(1, color="black", linewidth=0.8)
    axes.set_xscale("log", base=2)
    axes.set_xticks(TICKS, [f"{tick:g}" for tick in TICKS])
    axes.set_xlabel("Speed of dfs / the faster of GlusterFS and MooseFS")
    axes.tick_params(left=False)
    axes.spines[["left", "top", "right"]].set_visible(False)
    return figure


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", help="a file from `rivals.py --json`")
    parser.add_argument("chart", help="the image to write")
    arguments = parser.parse_args()
    rows = results.load(arguments.results)
    rounds = results.latest_rounds(row for row in rows if not row["round_trip"])
    ratios = {name: results.ratios(name, its_rounds) for name, its_rounds in rounds.items()}
    missing = ",".join(name for name in LABELS if not ratios.get(name))
    if missing:
        parser.error(f"{arguments.results} lacks ratios: run `rivals.py --only {missing}`")
    # The same results give the same file, whose labels remain text.
    mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "dfs"})
    figure = draw({label: ratios[name] for name, label in LABELS.items()})
    figure.savefig(arguments.chart, metadata={"Date": None})


if __name__ == "__main__":
    main()
