"""A cluster with dfs in it, and the states of that installation for which scenarios wait."""

import contextlib
import functools
import os
import re
import shlex
from datetime import datetime

import pytest
from kubernetes import images
from kubernetes.cluster import Kubernetes, require, unmet_requirement
from kubernetes.ledger import now
from kubernetes.session import Session
from kubernetes.watch import PodWatch

UPGRADE = "helm upgrade dfs deploy/k8s/chart --reset-then-reuse-values"
DAEMONS = ("sts/metadata", "sts/chunkserver")
SERVERS = (*DAEMONS, "deploy/csi-controller", "ds/csi-node")
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute"


@contextlib.contextmanager
def open_session(node_count, logs):
    """A session with a Kubernetes that has the work tree as dfs:one.

    The cluster is new, unless DFS_LAB names a running one.
    """
    cluster = Kubernetes(os.environ.get("DFS_LAB", "acceptance"))
    borrowed = "DFS_LAB" in os.environ and cluster.control.pid
    if not borrowed and (lack := unmet_requirement()):
        pytest.skip(lack)
    with (
        contextlib.nullcontext() if borrowed else cluster.running(node_count),
        PodWatch(cluster).running() as watch,
    ):
        if not is_installed(cluster):
            cluster.load(work_tree("one"))
        print()
        session = Session(cluster, watch)
        try:
            yield session
        finally:
            session.save_evidence(logs)


@functools.cache
def work_tree(tag):
    return images.dfs(f"dfs:{tag}")


def is_installed(cluster):
    return cluster.succeeds("kubectl", "-n", "dfs", "get", "ds/csi-node")


def run_csi_sanity(session, options=""):
    """Run the CSI conformance suite against the driver of the first node."""
    require("csi-sanity")
    report = session.run(
        f"{' '.join(session.cluster.node(1).enter())} csi-sanity --ginkgo.no-color --ginkgo.seed=1"
        f" --csi.endpoint=unix:///var/lib/kubelet/plugins/csi.dfs/csi.sock {options}"
        " --csi.mountdir=/var/lib/kubelet/sanity --csi.stagingdir=/var/lib/kubelet/sanity-staging"
    )
    # The suite skips, and does not fail, the tests of a capability that the driver stops claiming.
    assert int(re.search(r"(\d+) Passed \| 0 Failed", report)[1]) >= 79


def wait_for_failover(session, ledger, node):
    """Return the seconds from the node's NotReady to the first write on another node."""
    began = now()
    session.wait("a write on another node", lambda: ledger.first_elsewhere(node, began))
    conditions = session.cluster.get(f"node/{node}")[0]["status"]["conditions"]
    (ready,) = (condition for condition in conditions if condition["type"] == "Ready")
    not_ready = datetime.fromisoformat(ready["lastTransitionTime"]).timestamp()
    delay = ledger.first_elsewhere(node, began).at - not_ready
    session.say(f"FAILOVER: NotReady after {not_ready - began:.0f} s, a write {delay:.0f} s later")
    assert events(session, "NodeFenced", node, after=began)
    assert events(session, "FailoverDeleted", "postgres-0", after=began)
    return delay


def wait_for_recovery(session, node):
    began = now()
    session.wait("the end of the fence", lambda: events(session, "NodeUnfenced", node, after=began))
    session.rollout(*SERVERS, "ds/mounts", "deploy/failover")


def events(session, reason, prefix, after=0.0):
    found = session.cluster.get("events", "-A", f"--field-selector=reason={reason}")
    return [
        event["message"]
        for event in found
        if event["involvedObject"]["name"].startswith(prefix)
        and datetime.fromisoformat(event["lastTimestamp"]).timestamp() >= after - 1
    ]


def has_three_copies(session, numbers="123"):
    """Whether the cluster keeps three copies, and both daemons are up in the zone of each node."""
    status = session.report("cluster status")
    up = {
        (role, node["host"], node["zone"])
        for node in status["nodes"]
        for role, daemon in node["roles"].items()
        if daemon["up"]
    }
    wanted = {
        (role, f"node{n}", f"zone{n}") for role in ("metadata", "chunkserver") for n in numbers
    }
    return status["copies"] == 3 and up == wanted


def dfs_images(session, *selection):
    return {
        container["image"]
        for pod in session.cluster.get("pods", "-n", "dfs", *selection)
        for container in pod["spec"]["containers"]
        if container["image"].startswith("dfs:")
    }


def wait_for_image(session, image):
    session.rollout(*SERVERS, "ds/mounts")
    session.wait("the old pods to end", lambda: dfs_images(session) == {image})


def members_up(session):
    """The members that run, and have been given their share of the data."""
    return {
        member["name"]
        for member in session.report("cluster status")["nodes"]
        if any(role["up"] and not role["out"] for role in member["roles"].values())
    }


@contextlib.contextmanager
def old_credential_refused_after(session):
    shell = "kubectl -n dfs exec metadata-1 -- sh -ec"
    old = session.run(f"{shell} 'cd $(mktemp -d); cp /etc/dfs/* .; pwd'").strip()
    with_old = f"{shell} 'dfs --cluster {old}/cluster.json volume list'"
    session.run(with_old)
    yield
    session.wait(
        "the refusal of the old credential",
        lambda: "was replaced" in session.cluster.attempt(*shlex.split(with_old)).stderr,
        30,
    )
