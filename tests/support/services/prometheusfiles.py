"""The files in deploy/monitoring, in the forms that tests pass to Prometheus."""

import json
import shutil
from pathlib import Path

import pytest
import yaml

MONITORING = Path(__file__).resolve().parents[3] / "deploy" / "monitoring"
GROUPS = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
RULES = [rule for group in GROUPS for rule in group["rules"]]

needs_prometheus = pytest.mark.skipif(
    not (shutil.which("promtool") and shutil.which("prometheus")),
    reason="Debian's package prometheus is not installed",
)


def panel_queries():
    """(query, legend) for each query of the Grafana board, with values for its variables."""
    for panel in json.loads((MONITORING / "grafana.json").read_text())["panels"]:
        for target in panel.get("targets", ()):
            query = target["expr"].replace("$cluster", "main").replace("$__rate_interval", "10m")
            yield query, target["legendFormat"]
