"""The output of `dfs cluster status`: the health verdict, nodes, volumes and checks."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NotRequired, TypedDict, Unpack

import click
import trio

from dfs.admin.nodes import reach
from dfs.admin.status import by_owner, name_volumes, version_of
from dfs.admin.status_report import (
    ClusterStatus,
    StatusDaemon,
    StatusMachine,
    StatusNode,
    StatusProblem,
)
from dfs.admin.storage.schemes import describe_scheme
from dfs.base.formatting import count, human_size, local_time, printable
from dfs.cli.common.invocation import echo_json, run_async
from dfs.cli.display.screen import refreshed_screen
from dfs.cli.display.tables import table_lines
from dfs.cli.monitoring.health_output import (
    check_lines,
    colored,
    movement_lines,
    verdict_line,
    volume_lines,
)
from dfs.cli.volumes.volumelist import copies_in_words
from dfs.daemon.datadir import PROGRAMS
from dfs.monitor.health_json import CheckJson
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.report import ClusterReport, Severity, as_ns

WAITS = 5  # reasons shown
WATCH_INTERVAL = 2.0  # seconds between polls


class _EventFields(TypedDict):
    """What a line of `--watch --json` has after its time and verdict."""

    event: str  # "began", "ended" or "verdict"
    check: NotRequired[CheckJson]


def show(file: Path, *, as_json: bool) -> bool:
    """Print the status of the cluster of `file`; False if it is unavailable or has forked."""
    report = run_async(_collect, file)
    status = report.status
    if as_json:
        echo_json({"health": report.health_as_json(), **status})
    else:
        lines = [
            *_overview_lines(report),
            *_volume_lines(status),
            *volume_lines(report),
            *_metric_lines(status["nodes"]),
            *_error_lines(status["errors"]),
            *movement_lines(report.movements),
            *check_lines(report.checks),
        ]
        click.echo("\n".join(lines))
    return bool(status["available"]) and not status["forks"]


async def _collect(file: Path) -> ClusterReport:
    async with reach(file) as cluster:
        report = await ClusterMonitor(cluster, file).poll()
        volumes = {bytes.fromhex(v.id): (v.name, v.state) for v in report.volumes}
        await name_volumes(cluster, report.status, volumes if report.volumes_known else None)
        return report


async def watch(file: Path, as_json: bool) -> None:
    """Poll until cancelled. A terminal shows the status, and other outputs get each change."""
    async with reach(file, name="dfs cluster status") as cluster:
        monitor = ClusterMonitor(cluster, file)
        await (
            _print_events(monitor, as_json)
            if as_json or not sys.stdout.isatty()
            else _redraw(monitor)
        )


async def _redraw(monitor: ClusterMonitor) -> None:
    with refreshed_screen() as draw:
        while True:
            report = await monitor.poll()
            details = *movement_lines(report.movements), *check_lines(report.checks)
            draw([*_overview_lines(report), *details, "", local_time(as_ns(report.time))])
            await trio.sleep(WATCH_INTERVAL)


async def _print_events(monitor: ClusterMonitor, as_json: bool) -> None:
    def emit(text: str, **fields: Unpack[_EventFields]) -> None:
        record = {"time": as_ns(report.time), "verdict": report.verdict.name, **fields}
        click.echo(json.dumps(record) if as_json else f"{local_time(as_ns(report.time))} {text}")

    verdict = None
    while True:
        report = await monitor.poll()
        while monitor.events:
            event = monitor.events.popleft()
            emit(str(event), event="began" if event.began else "ended", check=event.check.as_json())
        if verdict != report.verdict:
            verdict = report.verdict
            emit(verdict_line(report), event="verdict")
        await trio.sleep(WATCH_INTERVAL)


def _overview_lines(report: ClusterReport) -> Iterator[str]:
    status = report.status
    yield verdict_line(report)
    state = "available" if status["available"] else _red("UNAVAILABLE")
    if status["forks"]:
        state = _red("FORKED") if status["available"] else f"{state}, {_red('FORKED')}"
    nodes = by_owner(status["nodes"])
    yield (
        f"cluster {status['cluster_id'][:8]}: {state}, {count(len(nodes), 'node')}, "
        f"{copies_in_words(status['copies'])}, map epoch {status['map_epoch']}\n"
    )
    if schemes := status["erasure"]:
        yield from (f"erasure coding {x['scheme']}: {describe_scheme(x)}" for x in schemes)
        yield ""
    if status["transition"]:
        yield f"change under way: {status['transition']}"
        yield from (f"  waits: {text}" for text in status.get("waits_for", ())[:WAITS])
        yield ""
    if any(node["disk_of"] for node in status["nodes"]):
        yield from _machine_lines(status["machines"])
    yield from _node_lines([member for members in nodes.values() for member in members])
    yield from _version_lines(status["nodes"])


def _machine_lines(machines: list[StatusMachine]) -> Iterator[str]:
    rows = [["machine", "disks up", "stored", "free"]]
    for machine in machines:
        up = f"{machine['disks_up']} of {machine['disks']}"
        free = f"{human_size(machine['disk_free'])} of {human_size(machine['disk_total'])}"
        sizes = [human_size(machine["used"]), free] if machine["disks_up"] else ["-", "-"]
        whole = machine["disks_up"] == machine["disks"]
        rows.append([machine["host"], up if whole else _red(up), *sizes])
    yield from table_lines(rows)
    yield ""


def _node_lines(nodes: list[StatusNode]) -> Iterator[str]:
    racks = any(node["rack"] for node in nodes)
    rows = [["node", "zone", *(["rack"] if racks else []), "host", *PROGRAMS.values(), "disk free"]]
    for node in nodes:
        roles = [node["roles"].get(program) for program in PROGRAMS.values()]
        disks = [r for r in roles if r and r.get("disk_total")]
        tightest = min(disks, key=lambda r: int(r["disk_free"]), default=None)
        free = "-"
        if tightest is not None:
            free = f"{human_size(tightest['disk_free'])} of {human_size(tightest['disk_total'])}"
        full = any(r.get("full") for r in disks)
        rows.append(
            [
                node["name"],
                node["zone"],
                *([node["rack"] or "-"] if racks else []),
                node["host"],
                *("-" if r is None else _role(r) for r in roles),
                f"{free} {_red('FULL')}" if full else free,
            ]
        )
    yield from table_lines(rows)


def _version_lines(nodes: list[StatusNode]) -> Iterator[str]:
    """One line for each version that is running, so that a rolling upgrade can be followed."""
    daemons: dict[str, list[str]] = {}
    for node in nodes:
        for program, role in node["roles"].items():
            if role["up"]:
                daemons.setdefault(version_of(role), []).append(f"{node['name']} {program}")
    if daemons:
        yield ""
    for version, names in sorted(daemons.items()):
        which = ", ".join(names) if len(daemons) > 1 else "all daemons that are up"
        yield f"version {version}: {which}"


def _metric_lines(nodes: list[StatusNode]) -> Iterator[str]:
    found = [
        f"{node['name']} {program} {role['metrics']}"
        for node in nodes
        for program, role in node["roles"].items()
        if role.get("metrics")
    ]
    if found:
        yield f"\nmetrics: {', '.join(found)}"


def _role(role: StatusDaemon) -> str:
    out = ", out" if role.get("out") else ""
    if not role["up"]:
        return _red("DOWN") + out
    state = _red("FAILING") if role.get("unhealthy") and not role.get("full") else "up"
    return (f"{state}, {human_size(role['used'])}" if "used" in role else state) + out


def _volume_lines(report: ClusterStatus) -> Iterator[str]:
    volumes = [v for v in report["volumes"] if not v["system"]]
    if not volumes:
        return
    yield ""
    names: dict[int | None, str] = {node["number"]: node["name"] for node in report["nodes"]}
    rows = [["volume", "size", "inodes", "commits", "leader"]]
    for v in volumes:
        state = f" ({v['state']})" if v.get("state", "created") != "created" else ""
        size = v.get("bytes")
        inodes = v.get("inodes")
        rows.append(
            [
                v.get("name", v["id"][:16]) + state,
                "?" if size is None else human_size(size),
                "?" if inodes is None else str(inodes),
                str(v.get("seq", "-")),
                names.get(v.get("owner"), "-"),
            ]
        )
    yield from table_lines(rows)


def _error_lines(errors: list[StatusProblem]) -> Iterator[str]:
    """The errors since each daemon's start. Unlike health checks, they may be over."""
    if errors:
        yield ""
    for e in errors:
        times = f" ({e['count']} times)" if e["count"] > 1 else ""
        yield printable(f"{e['node']} {e['role']}: {e['text']}{times}")


def _red(text: str) -> str:
    return colored(text, Severity.ERROR)
