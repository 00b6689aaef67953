"""`dfs health` names a bad link from the counters of a real kernel."""

import json
import time

import pytest

from tests.support.clusters.netcluster import NetCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.full


def test_health_names_a_lossy_and_a_flapping_link_of_an_idle_cluster(tmp_path):
    with NetCluster(tmp_path, 3, others=["admin"]) as cluster:
        cluster.dfs("cluster", "bootstrap")

        def details(node):
            report = json.loads(cluster.dfs("health", "--json", beside="admin", check=False).stdout)
            checks = [check for check in report["checks"] if check["code"] == "LINK_DEGRADED"]
            return "".join(check["details"].get(node, "") for check in checks)

        def flapping_is_named():
            with cluster.network.cut(["node3"]):
                time.sleep(5)
            time.sleep(5)
            return "interrupted" in details("node3")

        with cluster.network.lose(0.15, "node2"):
            wait_until(lambda: "loses" in details("node2"), 180, "loss is named", interval=5)
        wait_until(flapping_is_named, 180, "flapping is named")
