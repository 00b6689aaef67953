"""Run this file to generate the Grafana board in `grafana.json`."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Panel = dict[str, Any]

SOURCE = {"type": "prometheus", "uid": "${datasource}"}
WIDTH, CHARTS_PER_LINE = 24, 3
SELECTOR = re.compile(r"\b((?:dfs|process)_\w+)\b(?:\{(.*?)\})?")
DAEMONS = '{job="dfs-daemons"}'


def in_cluster(query: str) -> str:
    """Restrict every metric of a query to the cluster that the viewer has selected."""
    return SELECTOR.sub(
        lambda m: f'{m[1]}{{{m[2] + ", " if m[2] else ""}cluster="$cluster"}}', query
    )


def rate(counter: str, by: str = "cluster") -> str:
    """The query for the increase of a counter per second."""
    return f"sum by ({by}) (rate({counter}[$__rate_interval]))"


def p99(buckets: str, by: str) -> str:
    """The query for the 99th percentile of a histogram."""
    return f"histogram_quantile(0.99, {rate(buckets, f'le, {by}')})"


def top_volumes(query: str) -> dict[str, str]:
    """The ten volumes with the highest values. Several dashboards may export the same volume."""
    return {"{{volume}}": f"topk(10, max by (volume) ({query}))"}


def _panel(kind: str, title: str, about: str, queries: dict[str, str], field: Panel) -> Panel:
    instant = kind == "stat"
    targets = [
        {"refId": chr(ord("A") + i), "expr": in_cluster(query), "legendFormat": legend}
        | {"instant": instant, "range": not instant}
        for i, (legend, query) in enumerate(queries.items())
    ]
    return {
        "type": kind,
        "title": title,
        "description": about,
        "datasource": SOURCE,
        "targets": targets,
        "fieldConfig": {"defaults": field, "overrides": []},
    }


def stat(title: str, about: str, unit: str, query: str, *words: str, **colors: float) -> Panel:
    """A current value. `words` replace 0, 1 and so on, and each color begins at its value."""
    steps = [{"color": "text", "value": None}]
    steps += [{"color": color, "value": value} for color, value in colors.items()]
    names = {str(value): {"text": word} for value, word in enumerate(words)}
    field = {
        "unit": unit,
        "noValue": "unknown",
        "color": {"mode": "thresholds"},
        "thresholds": {"mode": "absolute", "steps": steps},
        "mappings": [{"type": "value", "options": names}] if words else [],
    }
    options = {"colorMode": "value", "graphMode": "none", "reduceOptions": {"calcs": ["last"]}}
    return _panel("stat", title, about, {title: query}, field) | {"options": options}


def chart(title: str, about: str, unit: str, queries: dict[str, str]) -> Panel:
    """A line chart. The keys of `queries` are the legends."""
    field = {"unit": unit, "min": 0, "custom": {"fillOpacity": 8, "showPoints": "auto"}}
    options = {
        "legend": {"showLegend": True, "displayMode": "list", "placement": "bottom"},
        "tooltip": {"mode": "multi", "sort": "desc"},
    }
    return _panel("timeseries", title, about, queries, field) | {"options": options}


def latency(title: str, about: str, methods: str) -> Panel:
    """A chart of the median and the 99th percentile of some RPC methods."""
    buckets = f'dfs_request_seconds_bucket{{method=~"{methods}"}}'
    median = f"histogram_quantile(0.5, {rate(buckets, 'le, method')})"
    return chart(
        title, about, "s", {"{{method}} p99": p99(buckets, "method"), "{{method}} median": median}
    )


DISK_USED = "1 - dfs_disk_free_bytes / dfs_disk_total_bytes"
STATS = [
    stat(
        "Health",
        "The verdict of `dfs health`.",
        "none",
        "max(dfs_health_status)",
        "OK",
        "WARNING",
        "ERROR",
        green=0,
        orange=1,
        red=2,
    ),
    stat(
        "Daemons down",
        "The highest count that any running daemon reports.",
        "none",
        'max(sum by (instance) (dfs_members{state="dead"}))',
        green=0,
        red=1,
    ),
    stat(
        "Lost chunks",
        "`dfs fsck --lost` lists the affected files.",
        "none",
        "max(dfs_chunks_lost)",
        green=0,
        red=1,
    ),
    stat(
        "Fullest disk",
        "Writes fail at 95 %.",
        "percentunit",
        f"max({DISK_USED})",
        green=0,
        orange=0.85,
        red=0.95,
    ),
    stat(
        "Stored", "All replicas of file data, after compression.", "bytes", "sum(dfs_chunks_bytes)"
    ),
    stat(
        "Clients",
        "Open sessions of all volumes.",
        "none",
        "sum(max by (volume) (dfs_volume_clients))",
    ),
]
ROWS = {
    "Health": [
        chart(
            "Raised checks",
            "Empty while the cluster is healthy. `dfs health explain CODE` describes a check.",
            "none",
            {"{{code}} (muted: {{muted}})": "max by (code, muted) (dfs_health_check)"},
        ),
        chart(
            "Daemons alive",
            "The lowest count that any daemon reports, so a network partition shows here too.",
            "none",
            {"{{role}}": 'min by (role) (dfs_members{state="alive"})'},
        ),
        chart(
            "Recovery backlog",
            "Chunks that wait for a repair or for a move to another server.",
            "short",
            {"to repair": "sum(dfs_chunks_repair_queue)", "to move": "sum(dfs_chunks_to_move)"},
        ),
    ],
    "Load and latency": [
        chart(
            "Requests",
            "A forwarded request counts at both nodes.",
            "reqps",
            {"{{method}}": rate("dfs_request_seconds_count", "method")},
        ),
        chart(
            "Chunk throughput",
            "Writes count once per replica.",
            "Bps",
            {
                "written": rate("dfs_chunks_put_bytes_total"),
                "read": rate("dfs_chunks_get_bytes_total"),
                "read locally": rate("dfs_chunks_local_read_bytes_total"),
            },
        ),
        chart(
            "Disk sync latency, p99",
            "One line far above the others indicates a slow disk.",
            "s",
            {"{{instance}}": p99("dfs_fsync_seconds_bucket", "instance")},
        ),
        latency(
            "Commit latency", "A program's fsync waits for one of these.", "vol.commit|intent.log"
        ),
        latency(
            "Chunk latency",
            "Without the transfer over the network.",
            "chunk.put|chunk.get|chunk.gather|chunk.sync",
        ),
        latency("Key-value latency", "Including the wait for a quorum.", "kv.get|kv.put"),
    ],
    "Volumes (top ten)": [
        chart(
            "Size", "Bytes that count towards the quota.", "bytes", top_volumes("dfs_volume_bytes")
        ),
        chart(
            "Quota used",
            "Only volumes with a quota of bytes.",
            "percentunit",
            top_volumes("dfs_volume_bytes / dfs_volume_quota_bytes"),
        ),
        chart(
            "History",
            "Chunks and metadata that only the history holds.",
            "bytes",
            top_volumes("sum without (kind) (dfs_volume_history_bytes)"),
        ),
        chart(
            "History budget used",
            "Only volumes with a budget.",
            "percentunit",
            top_volumes(
                "sum without (kind) (dfs_volume_history_bytes) / dfs_volume_history_budget_bytes"
            ),
        ),
        chart(
            "Reach of the history",
            "How far back the volume can be restored as its policy says.",
            "s",
            top_volumes("dfs_volume_history_complete_seconds"),
        ),
        chart(
            "Commits",
            "`dfs top` shows which client sends them.",
            "ops",
            top_volumes("rate(dfs_volume_commits_total[$__rate_interval])"),
        ),
        chart(
            "Age of the last backup",
            "Of the volume's least recently successful policy.",
            "s",
            top_volumes("time() - dfs_backup_last_success_timestamp_seconds"),
        ),
        chart(
            "Replication lag",
            "Of the slowest mirror or site. A gap means that the lag is unknown.",
            "s",
            top_volumes("dfs_volume_lag_seconds"),
        ),
        chart(
            "Conflicts", "`dfs conflicts` lists them.", "short", top_volumes("dfs_volume_conflicts")
        ),
    ],
    "Daemons": [
        chart(
            "Disk used",
            "Of the file system that holds the data directory.",
            "percentunit",
            {"{{instance}}": DISK_USED},
        ),
        chart(
            "CPU",
            "100 % is one core. Worker processes are not included.",
            "percentunit",
            {"{{instance}}": rate(f"process_cpu_seconds_total{DAEMONS}", "instance")},
        ),
        chart(
            "Memory",
            "Resident memory, without worker processes.",
            "bytes",
            {"{{instance}}": f"process_resident_memory_bytes{DAEMONS}"},
        ),
    ],
    "Mounts": [
        chart(
            "FUSE requests",
            "Operations that the kernel could not serve from its caches.",
            "reqps",
            {"{{kind}}": rate("dfs_fuse_requests_total", "kind")},
        ),
        chart(
            "FUSE latency, p99",
            "Without the time in the kernel's queue.",
            "s",
            {"{{kind}}": p99("dfs_fuse_request_seconds_bucket", "kind")},
        ),
        chart(
            "Uncommitted data",
            "Written by programs, but not yet committed.",
            "bytes",
            {"{{instance}}": "sum by (instance) (dfs_mount_dirty_bytes)"},
        ),
    ],
}


def _lines() -> Iterator[tuple[int, list[Panel]]]:
    """The height and the panels of each line of the grid."""
    yield 4, STATS
    for title, charts in ROWS.items():
        yield 1, [{"type": "row", "title": title, "collapsed": False, "panels": []}]
        for first in range(0, len(charts), CHARTS_PER_LINE):
            yield 8, charts[first : first + CHARTS_PER_LINE]


def make() -> str:
    """The text of `grafana.json`."""
    panels: list[Panel] = []
    top = 0
    for height, line in _lines():
        width = WIDTH // len(line)
        for column, panel in enumerate(line):
            place = {"x": column * width, "y": top, "w": width, "h": height}
            panels.append({"id": len(panels) + 1, **panel, "gridPos": place})
        top += height
    source = {"name": "datasource", "label": "Source", "type": "datasource", "query": "prometheus"}
    cluster = {
        "name": "cluster",
        "label": "Cluster",
        "type": "query",
        "datasource": SOURCE,
        "query": 'label_values(up{job=~"dfs-.+"}, cluster)',
        "refresh": 2,  # when the time range changes
    }
    board = {
        "uid": "dfs-cluster",
        "title": "dfs",
        "description": "Generated by deploy/monitoring/board.py.",
        "schemaVersion": 36,
        "graphTooltip": 1,  # all charts share the crosshair
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "templating": {"list": [source, cluster]},
        "panels": panels,
    }
    return json.dumps(board, indent=2) + "\n"


if __name__ == "__main__":
    Path(__file__).with_name("grafana.json").write_text(make())
