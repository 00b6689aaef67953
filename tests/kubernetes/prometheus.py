"""A real Prometheus in the lab, configured from the chart's ServiceMonitor and PrometheusRule.

Debian's build has no Kubernetes discovery. This module therefore lists the endpoints, and gives
them the labels that the Prometheus Operator sets. Prometheus applies the chart's relabelings.
"""

import base64
import contextlib
import json
import math
import re
import subprocess
import tempfile
from pathlib import Path

import yaml
from kubernetes.cluster import require
from kubernetes.images import REPO

ADDRESS = "127.0.0.1:9090"  # in the network namespace of the control plane


@contextlib.contextmanager
def running_prometheus(session):
    """Yield a function that returns the labels of a query's finite results. Alerts have no delay."""
    require("prometheus", "curl")
    cluster = session.cluster
    monitor, rules = _render(cluster)
    for group in rules["spec"]["groups"]:
        for rule in group["rules"]:
            rule.pop("for", None)
    config = {
        "global": {"scrape_interval": "5s", "evaluation_interval": "2s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [*_scrape_configs(cluster, monitor)],
    }

    def query(expression):
        form = "--data-urlencode", f"query={expression}"
        reply = json.loads(cluster.run("curl", "-fsS", *form, f"{ADDRESS}/api/v1/query"))
        return [x["metric"] for x in reply["data"]["result"] if math.isfinite(float(x["value"][1]))]

    command = cluster.command("prometheus", f"--web.listen-address={ADDRESS}", "--log.level=warn")
    command += ["--config.file=config.yml", "--storage.tsdb.path=data"]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "config.yml").write_text(yaml.safe_dump(config))
        Path(directory, "rules.yml").write_text(yaml.safe_dump(rules["spec"]))
        with subprocess.Popen(command, cwd=directory) as process:

            def is_ready():
                assert process.poll() is None
                return cluster.succeeds("curl", "-f", f"{ADDRESS}/-/ready")

            try:
                session.wait("Prometheus", is_ready)
                yield query
            finally:
                process.kill()


def _render(cluster):
    """The two objects for the installed values. The lab lacks their CRDs."""
    values = cluster.run("helm", "get", "values", "dfs", "--output=yaml")
    command = "helm template dfs deploy/k8s/chart --values=- --show-only=templates/monitoring.yaml"
    enable = "--set=serviceMonitor.enabled=true,prometheusRule.enabled=true"
    found = yaml.safe_load_all(cluster.run(*command.split(), enable, input=values, cwd=REPO))
    by_kind = {document["kind"]: document for document in found}
    return by_kind["ServiceMonitor"], by_kind["PrometheusRule"]


def _scrape_configs(cluster, monitor):
    namespace = f"--namespace={monitor['metadata']['namespace']}"
    selector = ",".join(map("=".join, monitor["spec"]["selector"]["matchLabels"].items()))
    slices = cluster.get("endpointslices", namespace, "-l", selector)  # labelled like their Service
    pods = {pod["metadata"]["name"]: pod for pod in cluster.get("pods", namespace)}
    for endpoint in monitor["spec"]["endpoints"]:
        assert endpoint.keys() <= {"port", "relabelings", "authorization"}, (
            "translate the new field"
        )
        config = {
            "job_name": endpoint["port"],
            "static_configs": [
                _target(found, port, member, pods[member["targetRef"]["name"]])
                for found in slices
                for port in found["ports"] or ()
                if port["name"] == endpoint["port"]
                for member in found["endpoints"] or ()
            ],
            "relabel_configs": [
                {key.replace("Label", "_label"): value for key, value in rule.items()}
                for rule in endpoint["relabelings"]
            ],
        }
        if reference := endpoint.get("authorization", {}).get("credentials"):
            (secret,) = cluster.get("secret", namespace, reference["name"])
            token = base64.b64decode(secret["data"][reference["key"]]).decode()
            config["authorization"] = {"credentials": token}
        yield config


def _target(endpoint_slice, port, member, pod):
    service = endpoint_slice["metadata"]["labels"]["kubernetes.io/service-name"]
    labels = {
        "job": service,
        "service": service,
        "endpoint": port["name"],
        "namespace": pod["metadata"]["namespace"],
        "pod": pod["metadata"]["name"],
        "container": pod["spec"]["containers"][0]["name"],
        "__meta_kubernetes_pod_name": pod["metadata"]["name"],
        "__meta_kubernetes_pod_node_name": pod["spec"]["nodeName"],
    }
    for name, value in pod["metadata"]["labels"].items():
        labels["__meta_kubernetes_pod_label_" + re.sub(r"\W", "_", name)] = value
    host = member["addresses"][0]
    host = f"[{host}]" if ":" in host else host
    return {"targets": [f"{host}:{port['port']}"], "labels": labels}
