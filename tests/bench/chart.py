"""Draws the ratios of `rivals.py` as the chart of the README.  Needs the `bench` extra.

    .venv/bin/python tests/bench/chart.py results.jsonl docs/ratios.svg

A bar leads from 1 to the median of the rounds, and a line shows their range.  The chart leaves out
the results with a network delay, and those of `--encrypt`.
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
from rivals import DEFAULT_WORKLOADS

FASTER = "#4c8fc7"
SLOWER = "#e8973a"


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
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set_xlabel("Speed of dfs / the best of CephFS, GlusterFS, MooseFS")
    axes.tick_params(left=False)
    axes.spines[["left", "top", "right"]].set_visible(False)
    return figure


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("results", help="a file from `rivals.py --json`")
    parser.add_argument("chart", help="the image to write")
    arguments = parser.parse_args()
    rows = results.load(arguments.results)
    rounds = results.latest_rounds(results.Section().select(rows))
    ratios = {name: results.ratios(name, its_rounds) for name, its_rounds in rounds.items()}
    missing = ",".join(name for name in DEFAULT_WORKLOADS if not ratios.get(name))
    if missing:
        parser.error(f"{arguments.results} lacks ratios: run `rivals.py --only {missing}`")
    # The same results give the same file, whose labels remain text.
    mpl.rcParams.update({"svg.fonttype": "none", "svg.hashsalt": "dfs"})
    figure = draw({label: ratios[name] for name, label in DEFAULT_WORKLOADS.items()})
    figure.savefig(arguments.chart, metadata={"Date": None})


if __name__ == "__main__":
    main()
