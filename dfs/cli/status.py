"""The output of `dfs cluster status`: nodes, volumes and current problems."""

import os
from pathlib import Path
from typing import Any

import click

from dfs.admin.status import collect
from dfs.base.disk_limits import DiskLevel
from dfs.base.formatting import count, human_size
from dfs.base.hashing import PARTITIONS
from dfs.cli.context import echo_json, run_async
from dfs.cli.volumelist import copies_in_words
from dfs.client.diagnosis import grouped
from dfs.cluster.domains import sharing_warning
from dfs.cluster.forks import GUIDE
from dfs.cluster.map import METADATA
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import HOW_TO_START
from dfs.version import describe

WAITS = 5  # reasons shown


def show(file: Path, *, as_json: bool) -> bool:
    """Print the status of the cluster of `file`; False if it is unavailable or has forked."""
    report = run_async(collect, file)
    if as_json:
        echo_json(report)
    else:
        _print(report)
    return bool(report["available"]) and not report["forks"]


def _print(report: dict[str, Any]) -> None:
    state = "available" if report["available"] else _red("UNAVAILABLE")
    if report["forks"]:
        state = _red("FORKED") if report["available"] else f"{state}, {_red('FORKED')}"
    copies = copies_in_words(report["copies"])
    click.echo(
        f"cluster {report['cluster_id'][:8]}: {state}, {count(len(report['nodes']), 'node')}, "
        f"{copies}, map epoch {report['map_epoch']}\n"
    )
    if report["transition"]:
        click.echo(f"change under way: {report['transition']}")
        for text in report.get("waits_for", ())[:WAITS]:
            click.echo(f"  waits: {text}")
        click.echo()
    _print_nodes(report["nodes"])
    _print_versions(report["nodes"])
    _print_volumes(report)
    _print_metrics(report["nodes"])
    problems = _problems(report)
    if problems:
        click.echo()
    for line in problems:
        click.echo(line)


def _print_nodes(nodes: list[dict[str, Any]]) -> None:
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
    print_table(rows)


def _print_versions(nodes: list[dict[str, Any]]) -> None:
    """One line for each version that is running, so that a rolling upgrade can be followed."""
    daemons: dict[str, list[str]] = {}
    for node in nodes:
        for program, role in node["roles"].items():
            if role["up"]:
                daemons.setdefault(_version(role), []).append(f"{node['name']} {program}")
    if daemons:
        click.echo()
    for version, names in sorted(daemons.items()):
        which = ", ".join(names) if len(daemons) > 1 else "all daemons that are up"
        click.echo(f"version {version}: {which}")


def _version(role: dict[str, Any]) -> str:
    if role.get("version") in (None, "0.1.0"):  # COMPAT(0.2): no true number, and no commit
        return str(role["release"] or "unknown")
    return describe(role["version"], role["commit"])


def _print_metrics(nodes: list[dict[str, Any]]) -> None:
    found = [
        f"{node['name']} {program} {role['metrics']}"
        for node in nodes
        for program, role in node["roles"].items()
        if role.get("metrics")
    ]
    if found:
        click.echo(f"\nmetrics: {', '.join(found)}")


def _role(role: dict[str, Any]) -> str:
    out = ", out" if role.get("out") else ""
    if not role["up"]:
        return _red("DOWN") + out
    state = _red("FAILING") if role.get("unhealthy") and not role.get("full") else "up"
    return (f"{state}, {human_size(role['used'])}" if "used" in role else state) + out


def _print_volumes(report: dict[str, Any]) -> None:
    volumes = [v for v in report["volumes"] if not v["system"]]
    if not volumes:
        return
    click.echo()
    names = {node["number"]: node["name"] for node in report["nodes"]}
    rows = [["volume", "size", "inodes", "commits", "leader"]]
    for v in volumes:
        state = f" ({v['state']})" if v.get("state", "created") != "created" else ""
        size, inodes = v.get("bytes"), v.get("inodes")
        rows.append(
            [
                v.get("name", v["id"][:16]) + state,
                "?" if size is None else human_size(size),
                "?" if inodes is None else str(inodes),
                str(v.get("seq", "-")),
                names.get(v.get("owner"), "-"),
            ]
        )
    print_table(rows)


def print_table(rows: list[list[str]]) -> None:
    """Print aligned columns.  Nothing is truncated; a narrow terminal wraps the lines."""
    widths = [max(len(click.unstyle(row[i])) for row in rows) for i in range(len(rows[0]))]
    for row in rows:
        cells = (
            cell + " " * (width - len(click.unstyle(cell)))
            for cell, width in zip(row, widths, strict=True)
        )
        click.echo("  ".join(cells).rstrip())


def _full_disk(name: str, role: dict[str, Any]) -> str:
    path = f" {role['disk_path']}" if role.get("disk_path") else ""
    return (
        f"{name}{path} ({human_size(role['disk_free'])} of {human_size(role['disk_total'])} free)"
    )


def _problems(report: dict[str, Any]) -> list[str]:
    lines = [f"fork: {fork['text']}" for fork in report["forks"]]
    for role, lost in report["partitions_without_quorum"].items():
        if lost:
            lines.append(f"no quorum: {lost} of {PARTITIONS} partitions of role {role}")
    if report["partitions_without_quorum"][METADATA]:
        lines.append(f"if those nodes are permanently lost, see `dfs cluster recover` ({GUIDE})")
    if report["copies"] < report["copies_wanted"]:
        lines.append(
            f"warning: since a forced recovery the cluster keeps {report['copies']} of"
            f" {report['copies_wanted']} copies: add nodes with `dfs cluster node add`"
        )
    down = [
        (f"{node['name']} {program}", role["error"])
        for node in report["nodes"]
        for program, role in node["roles"].items()
        if not role["up"]
    ]
    if down:
        lines.append(f"down: {grouped(down)}; start the daemons with {HOW_TO_START}")
    lines += _redundancy(report)
    if warning := sharing_warning(report["partitions_sharing_a_host"]):
        lines.append(f"warning: {warning}")
    lines += [
        f"{node['name']} {program} is unhealthy: {role['unhealthy']}"
        for node in report["nodes"]
        for program, role in node["roles"].items()
        if role.get("unhealthy") and not role.get("full")
    ]
    full = [
        _full_disk(f"{node['name']} {program}", role)
        for node in report["nodes"]
        for program, role in node["roles"].items()
        if role.get("full")
    ]
    if full:
        lines.append(
            f"disk full: {', '.join(full)}; these daemons accept only writes that free space, and "
            "new data goes to other nodes if there are any: delete data or add capacity"
        )
    for level, text in (
        (DiskLevel.NEAR, "warning: disk nearly full"),
        (DiskLevel.BACKFILL, "disk nearly full, accepts no data from other nodes"),
    ):
        names = [
            node["name"]
            for node in report["nodes"]
            if any(role.get("disk_level") == level.label for role in node["roles"].values())
        ]
        if names:
            lines.append(f"{text}: {', '.join(names)}; delete data or add capacity")
    roles = [role for node in report["nodes"] for role in node["roles"].values()]
    if count_open := sum(role.get("open", False) for role in roles):
        lines.append(
            f"warning: authentication is off on {count(count_open, 'daemon')}, so any client on "
            "the network has full access: run `dfs cluster secure`, then again with --finish; "
            "see docs/security.md"
        )
    to_move = sum(role.get("to_move", 0) for role in roles)
    if to_move:
        lines.append(f"{count(to_move, 'chunk')} still to move; `dfs node workers` shows progress")
    for e in report["errors"]:
        times = f" ({e['count']} times)" if e["count"] > 1 else ""
        lines.append(f"{e['node']} {e['role']}: {e['text']}{times}")
    if report["quarantined"]:
        copies = "corrupt copy is" if report["quarantined"] == 1 else "corrupt copies are"
        lines.append(f"{report['quarantined']} {copies} quarantined")
    return lines


def _redundancy(report: dict[str, Any]) -> list[str]:
    """Return the lines about re-replication for nodes that are down or out."""
    ways = {
        n["name"]: all(r["up"] for r in n["roles"].values() if r.get("out"))
        for n in report["nodes"]
        if any(r.get("out") for r in n["roles"].values())
    }
    out = [*ways]
    lines = []
    if up := [name for name, answers in ways.items() if answers]:
        lines.append(
            f"out: {', '.join(up)}; up again, but other nodes hold its data until it has stayed "
            "up for a while"
        )
    if away := [name for name, answers in ways.items() if not answers]:
        lines.append(
            f"out: {', '.join(away)}; other nodes hold its data until shortly after it returns. "
            f"If it will not return, run `dfs cluster node remove {away[0]}`"
        )
    found = report.get("redundancy")
    if found is None:
        return lines
    answering = {
        (n["name"], program)
        for n in report["nodes"]
        for program, r in n["roles"].items()
        if r["up"]
    }
    if found["away"] and all((x["node"], x["role"]) in answering for x in found["away"]):
        return lines  # the report dates from before these daemons started
    if found["back"]:
        names = ", ".join(dict.fromkeys(x["node"] for x in found["back"]))
        seconds = max(x["seconds"] for x in found["back"])
        lines.append(f"back: {names}; will be marked in if still up in {seconds:.0f} s")
    if found["waits"]:
        lines += [f"missing copies are not replaced: {text}" for text in found["waits"]]
    elif found["away"] and not found["out_after"]:
        lines.append("missing copies are not replaced: `dfs cluster set --out-after` is never")
    elif left := [found["out_after"] - x["seconds"] for x in found["away"]]:
        names = ", ".join(dict.fromkeys(x["node"] for x in found["away"] if x["node"] not in out))
        if names:
            lines.append(
                f"re-replication of the data on {names} starts in {max(0, min(left)):.0f} s"
            )
    return lines


def _red(text: str) -> str:
    return text if "NO_COLOR" in os.environ else click.style(text, fg="red", bold=True)
