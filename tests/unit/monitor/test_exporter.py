"""The metrics and the scrape targets of a cluster report."""

import pytest

from dfs.client.volumes.history_summary import HistorySummary
from dfs.daemon.metrics import MetricsPage, render
from dfs.monitor.exporter import measure_cluster, scrape_targets
from dfs.monitor.report import (
    BackupSummary,
    Check,
    ClusterReport,
    PeerState,
    Severity,
    VolumeSummary,
)


def exported(checks=(), volumes=()):
    page = MetricsPage()
    measure_cluster(page, ClusterReport(1000, {}, list(checks), [], list(volumes)), now=1003)
    return {x for x in render(page.families)[0].decode().splitlines() if x.startswith("dfs_")}


def test_a_muted_check_is_labelled_and_does_not_count():
    lost = Check("DATA_LOST", Severity.ERROR, "", {}, "", muted_until=2000)
    assert exported([lost, Check("NODE_DOWN", Severity.WARNING, "", {}, "")]) == {
        "dfs_health_report_age_seconds 3.0",
        "dfs_health_status 1.0",
        'dfs_health_check{code="DATA_LOST",muted="true",severity="error"} 1.0',
        'dfs_health_check{code="NODE_DOWN",muted="false",severity="warning"} 1.0',
    }


def test_a_volume_with_quotas_peers_and_backups():
    volume = VolumeSummary(
        "v", "ab", bytes=0, inodes=2, quota_bytes=3, quota_inodes=4, seq=5, snapshots=6, conflicts=7,
        peers=[PeerState("near", "site", 0.0, ""), PeerState("far", "mirror", None, "")],
        backups=[BackupSummary("a", "v", "", 900, 999, ""), BackupSummary("b", "v", "", None, 1001, "full")],
    )  # fmt: skip
    assert exported(volumes=[volume]) - exported() == {
        'dfs_volume_state{state="unknown",volume="v"} 1.0',
        *(
            f'dfs_volume_state{{state="{state}",volume="v"}} 0.0'
            for state in ("healthy", "degraded", "unavailable", "damaged")
        ),
        'dfs_volume_info{volume="v",volume_id="ab"} 1.0',
        'dfs_volume_bytes{volume="v"} 0.0',
        'dfs_volume_inodes{volume="v"} 2.0',
        'dfs_volume_quota_bytes{volume="v"} 3.0',
        'dfs_volume_quota_inodes{volume="v"} 4.0',
        'dfs_volume_commits_total{volume="v"} 5.0',
        'dfs_volume_snapshots{volume="v"} 6.0',
        'dfs_volume_conflicts{volume="v"} 7.0',
        'dfs_volume_clients{volume="v"} 0.0',
        'dfs_volume_lag_seconds{peer="near",volume="v"} 0.0',
        'dfs_volume_lag_seconds{peer="far",volume="v"} +Inf',
        'dfs_backup_last_success_timestamp_seconds{policy="a",volume="v"} 900.0',
        'dfs_backup_late{policy="a",volume="v"} 1.0',
        'dfs_backup_late{policy="b",volume="v"} 0.0',
        'dfs_backup_failed{policy="a",volume="v"} 0.0',
        'dfs_backup_failed{policy="b",volume="v"} 1.0',
    }


def test_a_history_that_falls_short_of_its_policy():
    history = HistorySummary(1, 2, 3, 4, 5, oldest=3 * 10**9, complete_since=903 * 10**9)
    lines = exported(volumes=[VolumeSummary("v", "ab", history=history)])
    assert {line for line in lines if "history" in line} == {
        'dfs_volume_history_points{volume="v"} 1.0',
        'dfs_volume_history_bytes{kind="chunks",volume="v"} 2.0',
        'dfs_volume_history_bytes{kind="metadata",volume="v"} 3.0',
        'dfs_volume_history_budget_bytes{volume="v"} 4.0',
        'dfs_volume_history_reach_seconds{volume="v"} 1000.0',
        'dfs_volume_history_complete_seconds{volume="v"} 100.0',
    }


def test_unknown_values_and_deleted_volumes_are_absent():
    volumes = [VolumeSummary("v", "ab"), VolumeSummary("v", "cd", "deleted", bytes=1)]
    names = sorted(line.partition("{")[0] for line in exported(volumes=volumes) - exported())
    assert names == [
        "dfs_volume_clients",
        "dfs_volume_info",
        "dfs_volume_snapshots",
        *["dfs_volume_state"] * 5,
    ]


def report_of(name="n1", **daemon):
    node = {"name": name, "zone": "z", "roles": {"metadata": daemon}}
    return ClusterReport(0, {"nodes": [node]}, [], [], [])


@pytest.mark.parametrize(
    ("address", "metrics", "expected"),
    [
        ("tcp://127.0.0.1:1", "127.0.0.1:9", ["127.0.0.1:9"]),
        ("tcp://n1.example:1", "192.0.2.1:9", ["192.0.2.1:9"]),
        ("tcp://n1.example:1", "0.0.0.0:9", ["n1.example:9"]),
        ("tcp://[2001:db8::1]:1", "[::]:9", ["[2001:db8::1]:9"]),
        ("unix:///run/dfs", "0.0.0.0:9", ["localhost:9"]),
        ("tcp://n1.example:1", "127.0.0.1:9", []),
        ("tcp://n1.example:1", "", []),
    ],
)
def test_targets_are_addresses_that_prometheus_can_reach(address, metrics, expected):
    groups = scrape_targets(report_of(up=True, address=address, metrics=metrics))
    labels = {"node": "n1", "daemon": "metadata", "zone": "z"}
    assert groups == [{"targets": [target], "labels": labels} for target in expected]


def test_a_daemon_that_is_down_stays_a_target_until_it_is_removed():
    before = scrape_targets(report_of(up=True, address="tcp://n1:1", metrics="n1:9"))
    assert scrape_targets(report_of(up=False), before) == before != []
    assert scrape_targets(report_of("n2", up=False), before) == []
