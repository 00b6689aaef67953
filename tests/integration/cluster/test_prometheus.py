"""A real Prometheus, configured by deploy/monitoring, scrapes daemons, mounts and the dashboard."""

import contextlib
import re
import subprocess
from functools import partial

import httpx
import pytest
import yaml

from dfs.mountservice.client import MountRequest
from tests.support.clusters.geoclusters import GEO_TIMEOUT
from tests.support.clusters.localcluster import free_ports
from tests.support.services.dashboardserver import DashboardServer
from tests.support.services.mountservice import Service
from tests.support.services.prometheusfiles import (
    MONITORING,
    RULES,
    needs_prometheus,
    panel_queries,
    unknown_names,
)
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.full, pytest.mark.mount, needs_prometheus]


@contextlib.contextmanager
def running_prometheus(directory, dashboard, *mount_ports):
    """A function that runs a query. Only addresses and delays differ from the shipped files."""
    text = (MONITORING / "prometheus.yml").read_text()
    config = yaml.safe_load(text.replace("127.0.0.1:8480", dashboard))
    config["global"] = {"scrape_interval": "5s", "evaluation_interval": "1s"}
    _, daemons, mounts = config["scrape_configs"]
    daemons["http_sd_configs"][0]["refresh_interval"] = "5s"
    mounts["static_configs"][0]["targets"] = [*mount_ports]
    (directory / "prometheus.yml").write_text(yaml.safe_dump(config))
    rules = (MONITORING / "alerts.yaml").read_text()
    (directory / "alerts.yaml").write_text(re.sub(r"for: \w+", "for: 0s", rules))
    address = f"127.0.0.1:{free_ports(1)}"
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
    with (
        httpx.Client(base_url=f"http://{address}", timeout=GEO_TIMEOUT, trust_env=False) as http,
        subprocess.Popen(
            ["prometheus", *options, f"--web.listen-address={address}"], cwd=directory
        ) as process,
    ):

        def is_ready():
            assert process.poll() is None
            with contextlib.suppress(httpx.ConnectError):
                return http.get("/-/ready").is_success

        def query(expression):
            response = http.get("/api/v1/query", params={"query": expression})
            assert response.is_success, response.text
            return [series["metric"] for series in response.json()["data"]["result"]]

        try:
            wait_until(is_ready, GEO_TIMEOUT, "Prometheus is ready")
            yield query
        finally:
            process.kill()


@pytest.fixture(scope="module")
def query(seoul, busan, tmp_path_factory):
    """Queries about a cluster with a mirror, a backup policy, a mount and a nearly reached quota."""
    directory = tmp_path_factory.mktemp("prometheus")
    (token := directory / "dfs-metrics-token").write_text("a-token-for-this-test\n")
    seoul.dfs("volume", "create", "photos", "--quota-bytes", "20M")
    seoul.write("photos", {"large": b"x" * 19_000_000})
    seoul.add("mirror", "photos", busan)
    seoul.dfs("backup", "add", "photos")
    seoul.dfs("backup", "run")
    first = free_ports(2)
    mount, mounts = f"127.0.0.1:{first}", f"127.0.0.1:{first + 1}"
    with (
        seoul.mounted("photos", f"--metrics={mount}") as top,
        contextlib.closing(Service(tmp_path_factory.mktemp("node"), seoul)) as service,
        DashboardServer(seoul, "--metrics-token-file", token) as dashboard,
        running_prometheus(
            directory, dashboard.url.removeprefix("http://"), mount, mounts
        ) as query,
    ):
        service.start("--metrics", mounts)
        service.ask("attach", MountRequest("photos", str(service.base / "m")), wait=GEO_TIMEOUT)
        (top / "small").write_bytes(b"x")
        yield query


def wait_for_none(find):
    wait_until(lambda: not find(), GEO_TIMEOUT, lambda: f"nothing is left of {find()}")


def test_every_panel_has_data(query):
    for expression, _ in panel_queries():
        wait_until(partial(query, expression), GEO_TIMEOUT, f"{expression} has a result")


def test_every_metric_and_label_of_the_rules_and_panels_is_scraped(query):
    rules = [(rule["expr"], str(rule["annotations"])) for rule in RULES]
    for expression, template in (*rules, *panel_queries()):
        wait_for_none(partial(unknown_names, query, expression, template))
    wrong = 'sum by (job, a) (up{b="1"}) + dfs_c', "{{d}} {{ $labels.e }}"
    assert unknown_names(query, *wrong) >= {"a", "b", "dfs_c", "d", "e"}


def test_a_check_fires_an_alert_until_it_is_muted(query, seoul):
    firing = partial(query, 'ALERTS{alertstate="firing", cluster="main", code="QUOTA_NEAR"}')
    wait_until(firing, GEO_TIMEOUT, "the alert fires")
    seoul.dfs("health", "mute", "QUOTA_NEAR", "--for", "1h")
    muted = partial(query, 'dfs_health_check{code="QUOTA_NEAR", muted="true"}')
    wait_until(lambda: muted() and not firing(), GEO_TIMEOUT, "the alert ends")
