"""The rules by which the failover controller picks nodes and pods."""

import pytest

from dfs.kubernetes.daemons import VOLUMES
from dfs.kubernetes.failover.node_watch import (
    AT_ONCE,
    GRACE,
    OUT_OF_SERVICE,
    RECOVERY,
    SETTLE,
    MountActivity,
    NodeHealth,
    NodeWatch,
)
from dfs.kubernetes.failover.pods import FailoverPod, sharing_obstacles
from dfs.kubernetes.workloads import claim_volumes
from dfs.mountservice.fence_reports import pod_of
from tests.support.services.kubernetes_api import MemoryApi
from tests.support.services.kubernetes_objects import node, persistent_volume, pod, stamp

WORKING, SILENT, ABSENT = MountActivity
CLAIMS = {("shop", name): f"volume-{name}" for name in ("data", "more", "db-scratch")}
LOST = NodeHealth.parse(node("a", "Unknown"))


def running_watch():
    watch = NodeWatch()
    watch.observe([], -SETTLE, -SETTLE)
    return watch


def observe(watch, now, *nodes, total=3):
    """Returns the first node."""
    ready = [node(f"ready{n}") for n in range(total - len(nodes))]
    watch.observe(map(NodeHealth.parse, (*nodes, *ready)), now, now)
    return watch.nodes[nodes[0]["metadata"]["name"]]


@pytest.mark.parametrize(
    ("condition", "mounts", "after"),
    [
        ("Unknown", SILENT, 0),
        ("False", SILENT, 0),
        ("Unknown", WORKING, GRACE),
        ("Unknown", ABSENT, GRACE),
        ("False", ABSENT, GRACE),
        ("False", WORKING, None),
        ("True", SILENT, None),
    ],
)
def test_when_a_node_is_lost(condition, mounts, after):
    watch = running_watch()
    lost = (
        now
        for now in range(600)
        if watch.is_lost(observe(watch, now, node("a", condition)), now, mounts=mounts)
    )
    assert next(lost, None) == after


def test_a_new_controller_assumes_an_outage_unless_the_mounts_are_silent():
    watch = NodeWatch()
    failed = observe(watch, 0, node("a", "Unknown"))
    assert watch.is_lost(failed, 0, SILENT)
    assert not watch.is_lost(failed, SETTLE + GRACE - 1, WORKING)
    assert watch.is_lost(failed, SETTLE + GRACE, WORKING)


def test_a_node_that_was_ready_between_two_lists_gets_a_new_grace_period():
    watch = running_watch()
    observe(watch, 0, node("a", "Unknown"))
    again = observe(watch, GRACE, node("a", "Unknown", since=1010))
    assert not watch.is_lost(again, GRACE, mounts=WORKING)


@pytest.mark.parametrize(("mounts", "after"), [(SILENT, SETTLE), (WORKING, SETTLE + GRACE)])
def test_no_node_is_lost_soon_after_an_outage(mounts, after):
    watch = running_watch()
    failed = observe(watch, 0, node("a", "Unknown"))
    watch.note_outage(100)
    assert not watch.is_lost(failed, 100 + after - 1, mounts=mounts)
    assert watch.is_lost(failed, 100 + after, mounts=mounts)


@pytest.mark.parametrize(
    ("failed", "total", "acts"),
    [(1, 2, True), (2, 2, False), (2, 5, False), (2, 6, True), (33, 99, True), (34, 99, False)],
)
def test_if_many_nodes_fail_at_once_only_silent_ones_are_lost_and_later(failed, total, acts):
    watch = running_watch()
    first = observe(watch, 0, *(node(str(n), "Unknown") for n in range(failed)), total=total)
    assert watch.is_lost(first, 10**6, mounts=WORKING) == acts
    assert watch.is_lost(first, 89, mounts=SILENT) == acts
    assert watch.is_lost(first, 90, mounts=SILENT) == (failed < total)


@pytest.mark.parametrize("other", [{"since": 999 - AT_ONCE}, {"taints": [OUT_OF_SERVICE]}])
def test_a_node_that_failed_long_ago_or_is_out_of_service_blocks_no_failover(other):
    watch = running_watch()
    failed = observe(watch, 0, node("a", "Unknown"), node("b", "Unknown", **other))
    assert watch.is_lost(failed, 0, mounts=SILENT)


def test_the_last_node_to_recover_from_a_common_failure_gets_its_grace_period():
    watch = running_watch()
    for now in (0, 100):
        observe(watch, now, node("a", "Unknown"), node("b", "Unknown"))
    assert not watch.is_lost(observe(watch, 102, node("a", "Unknown")), 102, mounts=WORKING)


def test_an_annotation_exempts_a_node():
    watch = running_watch()
    exempt = observe(watch, 0, node("a", "Unknown", annotations={"csi.dfs/failover": "false"}))
    assert not watch.is_lost(exempt, 100, mounts=SILENT)


def test_a_node_has_recovered_after_a_minute_of_ready_and_without_the_taint():
    watch = running_watch()
    assert not watch.has_recovered(observe(watch, 0, node("a")))
    assert not watch.has_recovered(observe(watch, RECOVERY, node("a", taints=[OUT_OF_SERVICE])))
    assert watch.has_recovered(observe(watch, RECOVERY + 1, node("a")))


def mounting(name, **options):
    return {"containers": [{"volumeMounts": [{"name": name, **options}]}]}


HOST = [{"name": "host", "hostPath": {"path": "/srv"}}]
EVICTED_IN_TIME = {"key": "node.kubernetes.io/unreachable", "operator": "Exists"}


@pytest.mark.parametrize(
    ("options", "obstacle"),
    [
        ({}, ""),
        ({"owner": "ReplicaSet", "claims": ["data", "more"]}, ""),
        ({"owner": "Cluster"}, ""),
        ({"volumes": [{"name": "scratch", "ephemeral": {}}]}, ""),
        ({"volumes": [{"name": "t", "emptyDir": {}}], **mounting("t")}, ""),
        ({"volumes": [{"name": "s", "csi": {"readOnly": True}}], **mounting("s")}, ""),
        ({"volumes": HOST, **mounting("host", readOnly=True)}, ""),
        ({"tolerations": [EVICTED_IN_TIME | {"tolerationSeconds": 300}]}, ""),
        ({"tolerations": [{"operator": "Exists"}], "failover": "true"}, ""),
        ({"tolerations": [{"operator": "Exists"}]}, "without a time limit"),
        ({"volumes": HOST, **mounting("host")}, "its volume host"),
        ({"volumes": [{"name": "n", "nfs": {"path": "/"}}], **mounting("n")}, "its volume n"),
        ({"claims": ["data", "block"], "failover": "true"}, "its volume block"),
        ({"owner": "", "failover": "true"}, "no controller"),
        ({"owner": "Node"}, "no controller"),
        ({"owner": "DaemonSet"}, "DaemonSet"),
        ({"failover": "false"}, "annotation"),
        ({"failover": "off"}, "annotation"),
    ],
    ids=str,
)
def test_which_pods_move(options, obstacle):
    found = FailoverPod.parse(pod("db", **options), CLAIMS).move_obstacle(LOST, automatic=True)
    assert obstacle in found
    assert bool(found) == bool(obstacle)


def test_with_failover_off_only_annotated_pods_move():
    plain, annotated = (FailoverPod.parse(pod("db", failover=v), CLAIMS) for v in (None, "true"))
    assert "is off" in plain.move_obstacle(LOST, automatic=False)
    assert not annotated.move_obstacle(LOST, automatic=False)


def test_a_successor_that_lands_on_the_lost_node_is_not_deleted_again():
    successor = pod("db")
    successor["metadata"]["creationTimestamp"] = stamp(1020)
    assert FailoverPod.parse(successor, CLAIMS).move_obstacle(LOST, automatic=True)


def test_a_pod_that_stays_holds_all_pods_that_are_linked_to_it_by_volumes():
    wanted = {"bare": ["data"], "both": ["data", "more"], "far": ["more"], "free": ["db-scratch"]}
    bare, *moving = (FailoverPod.parse(pod(n, claims=c), CLAIMS) for n, c in wanted.items())
    assert {each.name for each in sharing_obstacles(moving, [bare])} == {"both", "far"}


def test_a_retained_volume_does_not_stand_for_a_new_claim_of_its_name():
    api = MemoryApi()
    api.create(VOLUMES, persistent_volume("new", "data"))
    api.create(VOLUMES, persistent_volume("old", "data", phase="Released"))
    api.create(VOLUMES, persistent_volume("other", "block", driver="csi.example"))
    assert claim_volumes(api) == {("shop", "data"): "new"}


UID = "0b1e6f52-7d3c-4c0a-9f41-2a9d5c7e8b13"


@pytest.mark.parametrize(
    ("cgroups", "uid"),
    [
        (f"4:memory:/kubepods/burstable/pod{UID}/3f2a\n0::/\n", UID),
        (f"0::/../../kubepods-pod{UID.replace('-', '_')}.slice/cri-containerd-3f2a.scope\n", UID),
        ("0::/system.slice/docker-3f2a.scope\n", ""),
    ],
)
def test_the_pod_of_a_process(cgroups, uid):
    assert pod_of(cgroups) == uid
