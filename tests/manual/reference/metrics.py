"""docs/reference/metrics.md: every metric.

The metrics are read from the source and not from a scrape, because many of them appear only in
certain states of a cluster.
"""

import ast

from manual.pages import ROOT
from manual.reference.markdown import table

SOURCES = {
    "dfs/daemon/metrics.py": "Both daemons",
    "metadata/metrics.py": "Metadata nodes",
    "metadata/geo_host.py": "The metadata node that replicates to mirrors and sites",
    "chunkserver/metrics.py": "Chunkservers",
    "fuse/metrics.py": "Mounts",
    "dfs/mountservice/metrics.py": "The mount service, in addition to those of its mounts",
    "dfs/monitor/exporter.py": "The dashboard",
    "dfs/s3/metrics.py": "S3 gateways",
    "dfs/kvgateway/metrics.py": "Key-value gateways",
}
PREFIXES = {"dfs/s3/metrics.py": "s3", "dfs/kvgateway/metrics.py": "kv_http"}
SHARED = "dfs/gateway/metrics.py"  # the metrics of both gateways, whose names begin with a prefix
INTRODUCTION = """
# Metrics

Daemons and mounts serve these Prometheus metrics at `/metrics` if their [`metrics` option](configuration.md) is set.
The dashboard serves those about health checks, volumes and backups. [Prometheus and Grafana](../prometheus.md)
describes the setup and the alerts.

Counters start at zero when the process starts. A summary has the two series `_count` and `_sum`, and no quantiles. A
histogram adds `_bucket`, with bounds from 25 µs to 30 s. A metric is absent while the component that it describes is
not running. Every process also exports the standard `process_*` metrics for CPU time, memory and file descriptors.
"""


def defined_in(source):
    """(name, type, labels, help) of each `MetricSpec(...)` and each call that adds a metric to a page."""
    code = (ROOT / source).read_text()
    if source in PREFIXES:
        code += (ROOT / SHARED).read_text().replace('f"{prefix}', f'"{PREFIXES[source]}')
    nodes = ast.walk(ast.parse(code))
    nodes = sorted(
        (n for n in nodes if isinstance(n, ast.Assign | ast.Call)), key=lambda n: n.lineno
    )
    variables = {}

    def value(node):
        return variables[node.id] if isinstance(node, ast.Name) else node

    for node in nodes:
        if isinstance(node, ast.Assign):
            variables[ast.unparse(node.targets[0])] = node.value
            continue
        called = ast.unparse(node.func).rpartition(".")[2]
        if called == "MetricSpec":
            _, kind, name, text = node.args
            kind = kind.id.lower()
        elif called in ("gauge", "counter", "summary", "histogram"):
            kind, (name, text, *_) = called, node.args
        else:
            continue
        labels = []
        for keyword in node.keywords:
            labels += [keyword.arg] if keyword.arg else [k.value for k in value(keyword.value).keys]
        suffix = "_total" if kind == "counter" else ""
        yield f"dfs_{name.value}{suffix}", kind, tuple(labels), value(text).value


def sections():
    yield INTRODUCTION
    for source, title in SOURCES.items():
        rows = [
            (f"`{name}`", kind, ", ".join(f"`{label}`" for label in labels), text)
            for name, kind, labels, text in sorted(set(defined_in(source)))
        ]
        yield from (f"## {title}", table(("Metric", "Type", "Labels", "Meaning"), rows))
