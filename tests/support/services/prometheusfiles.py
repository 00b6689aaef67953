"""The files in deploy/monitoring, in the forms that tests pass to Prometheus."""

import json
import re
from pathlib import Path

import pytest
import yaml

MONITORING = Path(__file__).resolve().parents[3] / "deploy" / "monitoring"
GROUPS = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
RULES = [rule for group in GROUPS for rule in group["rules"]]

needs_prometheus = pytest.mark.needs("prometheus", "promtool")


def panel_queries():
    """(query, legend) for each query of the Grafana board, with values for its variables."""
    for panel in json.loads((MONITORING / "grafana.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            query = target["expr"].replace("$cluster", "main").replace("$__rate_interval", "10m")
            yield query, target["legendFormat"]


def unknown_names(query, expression, template=""):
    """The metrics and labels of an expression, and of its legend or annotations, that no scrape has."""
    named = {*re.findall(r'(\w+)(?:=|=~|!=|!~)"', expression)}
    named.update(re.findall(r"\{\{(?: \$labels\.)?(\w+)", template))
    for group in re.findall(r"\b(?:by|on) \((.*?)\)", expression):
        named.update(group.split(", "))
    unknown = set()
    for metric in re.findall(r"\b(?:dfs_\w+|process_\w+|up)\b", expression):
        if not (found := query(metric)):
            unknown.add(metric)
        named.difference_update(*found)
    return unknown | named
