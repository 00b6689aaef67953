"""Turns load samples into the geometry of line charts, which a template draws as SVG."""

import math
from collections.abc import Callable, Iterable, Sequence
from itertools import groupby
from statistics import fmean
from typing import NamedTuple

from dfs.dashboard.display import byte_rate, duration, latency, rate
from dfs.monitor.load import DaemonLoad
from dfs.wire.methods import session_rpc

SPANS = {"5m": 300, "15m": 900, "1h": 3600}  # seconds
COLUMNS = 50  # points of a line; they are one unit apart
HEIGHT = 100
CURRENT = 6.0  # seconds for which the legend shows the newest sample


class LoadSample(NamedTuple):
    """The load of the whole cluster. Rates are per second, and latencies are in seconds."""

    time: float  # monotonic
    read: float
    written: float
    requests: float
    commits: float
    commit_p99: float
    fsync_p99: float

    @classmethod
    def of(cls, time: float, loads: Sequence[DaemonLoad]) -> LoadSample:
        """Add the rates of all daemons, and take the latencies of the slowest."""

        def p99(name: str) -> float:
            return max((x.latencies[name].p99 for x in loads if name in x.latencies), default=0)

        return cls(
            time,
            sum(load.read_bytes for load in loads),
            sum(load.written_bytes for load in loads),
            sum(load.requests for load in loads),
            sum(load.commits for load in loads),
            p99(session_rpc.COMMIT.name),
            p99("fsync"),
        )


class ChartLine(NamedTuple):
    """One series. `stroke` and `fill` are SVG path data."""

    label: str
    current: str
    stroke: str
    fill: str


class LineChart(NamedTuple):
    """A chart whose vertical axis begins at zero."""

    title: str
    ticks: tuple[str, str]  # the labels of the top and the middle
    lines: list[ChartLine]
    tooltips: dict[int, str]  # by column


class _Kind(NamedTuple):
    title: str
    series: dict[str, Callable[[LoadSample], float]]  # by label
    show: Callable[[float], str]
    least: float  # the smallest top of the axis; it doubles until the values fit
    merge: Callable[[Iterable[float]], float]


_KINDS = (
    _Kind(
        "Throughput",
        {"Read": lambda s: s.read, "Written": lambda s: s.written},
        byte_rate,
        1 << 16,
        fmean,
    ),
    _Kind(
        "Operations",
        {"Requests": lambda s: s.requests, "Commits": lambda s: s.commits},
        rate,
        50,
        fmean,
    ),
    _Kind(
        "Latency, p99",
        {"Commit": lambda s: s.commit_p99, "Disk sync": lambda s: s.fsync_p99},
        latency,
        0.01,
        max,
    ),
)


def draw(samples: Iterable[LoadSample], now: float, span: float) -> list[LineChart]:
    """The charts of the last `span` seconds. A column without samples interrupts the lines."""
    step = span / COLUMNS
    first = int(now // step) - COLUMNS  # whole steps, so that old points keep their values
    grouped = groupby(samples, lambda sample: int(sample.time // step) - first)
    columns = {x: [*group] for x, group in grouped if x >= 0}
    recent = [s for group in columns.values() for s in group if now - s.time < CURRENT]
    return [_chart(kind, columns, recent[-1] if recent else None, step) for kind in _KINDS]


def _chart(
    kind: _Kind, columns: dict[int, list[LoadSample]], newest: LoadSample | None, step: float
) -> LineChart:
    series = {
        label: {x: kind.merge(value(s) for s in group) for x, group in columns.items()}
        for label, value in kind.series.items()
    }
    highest = max([kind.least, *(y for points in series.values() for y in points.values())])
    top = kind.least * 2 ** math.ceil(math.log2(highest / kind.least))
    lines = [
        ChartLine(
            label,
            kind.show(value(newest)) if newest else "no data",
            *_paths(series[label], top),
        )
        for label, value in kind.series.items()
    ]
    tooltips = {
        x: f"{duration((COLUMNS - x) * step)} ago: "
        + ", ".join(f"{label} {kind.show(points[x])}" for label, points in series.items())
        for x in columns
    }
    return LineChart(kind.title, (kind.show(top), kind.show(top / 2)), lines, tooltips)


def _paths(points: dict[int, float], top: float) -> tuple[str, str]:
    stroke = fill = ""
    for x, value in points.items():
        point = f"{x},{HEIGHT * (1 - value / top):.1f}"
        if x - 1 not in points:
            stroke += f"M{point}"
            fill += f"M{x},{HEIGHT}"
        stroke += f"L{point}"
        fill += f"L{point}" if x + 1 in points else f"L{point}V{HEIGHT}Z"
    return stroke, fill
