"""The alert rules, the Prometheus configuration and the Grafana board, without a cluster."""

import runpy
import shutil
import subprocess

import pytest
import yaml
from manual.pages import exists

from dfs.daemon.metrics import MetricsPage, render
from dfs.monitor.exporter import measure_cluster
from dfs.monitor.health.codes import CODES
from dfs.monitor.report import Check, ClusterReport, Severity
from tests.support.services.prometheusfiles import (
    GROUPS,
    MONITORING,
    RULES,
    needs_prometheus,
    panel_queries,
)

K8S = MONITORING.parent / "k8s"


def promtool(*args):
    done = subprocess.run(["promtool", *args], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.full
@needs_prometheus
def test_the_configuration_and_the_rules_are_valid(tmp_path):
    shutil.copytree(MONITORING, tmp_path, dirs_exist_ok=True)
    (tmp_path / "dfs-metrics-token").touch()
    promtool("check", "config", tmp_path / "prometheus.yml")
    promtool("check", "rules", "--lint-fatal", tmp_path / "alerts.yaml")


@pytest.mark.full
@needs_prometheus
def test_every_rule_fires_in_a_unit_test():
    file = MONITORING / "alerts.test.yaml"
    promtool("test", "rules", file)
    tests = yaml.safe_load(file.read_text())["tests"]
    fired = {x["alertname"] for test in tests for x in test["alert_rule_test"] if "exp_alerts" in x}
    assert fired == {rule["alert"] for rule in RULES}


@pytest.mark.full
@needs_prometheus
@pytest.mark.parametrize("muted_until", [None, 1000])
def test_every_warning_and_error_alerts_unless_it_is_muted(tmp_path, muted_until):
    checks = [Check(x.code, x.severity, "", {}, "", None, muted_until) for x in CODES.values()]
    measure_cluster(page := MetricsPage(), ClusterReport(0, {}, checks, [], []), now=0)
    samples = [
        x.split() for x in render(page.families)[0].decode().splitlines() if x.startswith("dfs_")
    ]
    names = {Severity.WARNING: "warning", Severity.ERROR: "critical"}
    expected = [
        {"labels": f'{{code="{x.code}", severity="{names[x.severity]}"}}', "value": 1}
        for x in checks
        if x.severity in names and not muted_until
    ]
    query = 'count by (code, severity) (ALERTS{alertstate="firing", code!=""})'
    test = {
        "interval": "1m",
        "input_series": [{"series": series, "values": f"{value}x5"} for series, value in samples],
        "promql_expr_test": [{"expr": query, "eval_time": "3m", "exp_samples": expected}],
    }
    file = tmp_path / "test.yaml"
    file.write_text(
        yaml.safe_dump({"rule_files": [str(MONITORING / "alerts.yaml")], "tests": [test]})
    )
    promtool("test", "rules", file)


def test_every_runbook_exists():
    runbooks = {
        rule["annotations"]["runbook"].replace("{{ $labels.code | toLower }}", code.lower())
        for rule in RULES
        for code in CODES
    }
    assert [x for x in runbooks if not exists(x, MONITORING.parents[1])] == []


@pytest.mark.full
@needs_prometheus
def test_every_query_of_the_board_parses(tmp_path):
    rules = [{"record": f"q{i}", "expr": query} for i, (query, _) in enumerate(panel_queries())]
    assert rules
    file = tmp_path / "rules.yaml"
    file.write_text(yaml.safe_dump({"groups": [{"name": "board", "rules": rules}]}))
    promtool("check", "rules", file)


def test_the_board_is_up_to_date():
    current = (
        runpy.run_path(str(MONITORING / "board.py"))["make"]()
        == (MONITORING / "grafana.json").read_text()
    )
    assert current, "run: python deploy/monitoring/board.py"


@pytest.mark.parametrize("role", ["metadata", "chunkserver"])
def test_the_prometheus_operator_gets_the_rules_and_finds_the_pods(role):
    monitor, rules = yaml.safe_load_all((K8S / "chart/prometheus-operator.yaml").read_text())
    assert rules["spec"]["groups"] == GROUPS, "run: python deploy/k8s/chart.py"
    *_, stateful_set = yaml.safe_load_all((K8S / f"base/{role}.yaml").read_text())
    pod = stateful_set["spec"]["template"]
    (selector,) = monitor["spec"]["selector"]["matchExpressions"]
    assert pod["metadata"]["labels"][selector["key"]] in selector["values"]
    endpoint, _mounts = monitor["spec"]["podMetricsEndpoints"]
    assert endpoint["port"] in [port["name"] for port in pod["spec"]["containers"][0]["ports"]]
