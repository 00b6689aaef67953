"""Checks the Grafana board's queries and the alert rules against an installed chart."""

import contextlib
import shlex
from functools import partial

from kubernetes.prometheus import running_prometheus

from tests.support.services.prometheusfiles import RULES, panel_queries, unknown_names
from tests.support.waiting import wait_until

NAME = "observed"  # of a pod, a volume, a backup policy and a key
CLAIMS = {"observed-shared": "ReadWriteMany", "observed-exclusive": "ReadWriteOnce"}
JOBS = {
    "metadata": "dfs-daemons",
    "chunkserver": "dfs-daemons",
    "mounts": "dfs-mounts",
    "mount-default": "dfs-mounts",
    "dashboard": "dfs-dashboard",
    "s3": "dfs-s3",
    "kv": "dfs-kv",
}


def check(session):
    """Needs `dashboard.enabled` and `backup.enabled`. It removes everything that it creates."""
    with contextlib.ExitStack() as cleanup:
        query = cleanup.enter_context(running_prometheus(session))
        _check_targets(session, query)
        _start_pod(session, cleanup)
        _add_volume(session, cleanup)
        _check_panels(session, query)
        for rule in RULES:
            assert not unknown_names(query, rule["expr"], str(rule["annotations"])), rule
        assert not query('ALERTS{alertname=~"Dfs.*Absent"}')
        session.wait("DfsHealthWarning", partial(query, 'ALERTS{code="QUOTA_NEAR"}'))
        _check_mount_alerts(session, query)


def _wait_for_none(session, what, find):
    with session.step(f"wait for {what}"):
        wait_until(lambda: not find(), 300, lambda: f"{what}; missing: {find()}", interval=4)


def _check_targets(session, query):
    expected = {
        (pod["metadata"]["name"], job)
        for pod in session.cluster.get("pods", "-n", "dfs", "--field-selector=status.phase=Running")
        if (job := JOBS.get(pod["metadata"].get("labels", {}).get("app.kubernetes.io/name")))
    }
    up = partial(query, 'up{cluster="main"} == 1')
    _wait_for_none(session, "all targets", lambda: expected - {(x["pod"], x["job"]) for x in up()})
    instances = [target["instance"] for target in query("up")]
    assert len(instances) == len(set(instances)) == len(expected), instances


def _start_pod(session, cleanup):
    """Start a pod that writes to two claims, and runs a second dfs cluster for a mirror."""
    (backup,) = session.cluster.get("-n", "dfs", "deploy/backup")
    script = (
        "cd /tmp; dfs cluster init --nodes 1 --host $(hostname -i); dfs cluster up; "
        "dfs user add setup --admin -o peer.dfs; "
        "while sleep 2; do for claim in /claims/*; do "
        "dd if=/dev/urandom of=$claim/file bs=256k count=1 conv=fsync || true; done; done"
    )
    container = {
        "name": NAME,
        "image": backup["spec"]["template"]["spec"]["containers"][0]["image"],
        "args": ["sh", "-ec", script],
        "readinessProbe": {"exec": {"command": ["ls", "/tmp/peer.dfs"]}, "timeoutSeconds": 30},
        "volumeMounts": [{"name": name, "mountPath": f"/claims/{name}"} for name in CLAIMS],
    }

    def create(kind, name, **spec):
        metadata = {"name": name, "namespace": "dfs"}
        session.cluster.apply(
            {"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec}
        )
        cleanup.callback(session.run, f"kubectl -n dfs delete --ignore-not-found {kind} {name}")

    storage = {"storageClassName": "dfs", "resources": {"requests": {"storage": "1Gi"}}}
    for name, mode in CLAIMS.items():
        create("PersistentVolumeClaim", name, accessModes=[mode], **storage)
    volumes = [{"name": name, "persistentVolumeClaim": {"claimName": name}} for name in CLAIMS]
    create("Pod", NAME, containers=[container], volumes=volumes, securityContext={"fsGroup": 7400})
    session.run(f"kubectl -n dfs wait --for=condition=Ready --timeout=10m pod/{NAME}")


def _shell(session, script, **options):
    command = f"kubectl -n dfs exec -i deploy/backup -- sh -ec {shlex.quote(script)}"
    with session.step(f"$ {command}"):
        session.cluster.run(*shlex.split(command), **{"input": "", **options})


def _add_volume(session, cleanup):
    """Add a volume with a nearly reached quota, a backup policy and a mirror."""
    shell = partial(_shell, session)
    shell(f"dfs volume create {NAME} --quota-bytes 20M")
    cleanup.callback(shell, f"dfs volume delete --yes --force {NAME}")
    shell(f"yes | head -c 19000000 | dfs put - {NAME}:/large; dfs backup add {NAME}")
    cleanup.callback(shell, f"dfs backup remove {NAME}")
    shell(f"dfs backup run {NAME}; dfs kv put {NAME} 1")
    cleanup.callback(shell, f"dfs kv delete {NAME}")
    peer = session.cluster.run("kubectl", "-n", "dfs", "exec", NAME, "--", "cat", "/tmp/peer.dfs")
    add = f"dfs mirror add {NAME} peer --to /dev/shm/peer --as main"
    shell(f"umask 077; cat >/dev/shm/peer; {add}; rm /dev/shm/peer", input=peer)
    cleanup.callback(shell, f"dfs mirror remove {NAME} peer")


def _check_panels(session, query):
    def empty():
        return [expression for expression, _ in panel_queries() if not query(expression)]

    _wait_for_none(session, "data in every panel", empty)
    for expression, legend in panel_queries():
        assert not unknown_names(query, expression, legend), expression
    labels = set().union(*query('{__name__=~"dfs_.+"}'))
    assert not [name for name in labels if name.startswith("exported_")], "target labels collide"


def _check_mount_alerts(session, query):
    """Suspend the mounts of both claims until another writer has ended their sessions."""
    cluster = session.cluster
    node = cluster.get("-n", "dfs", "pod", NAME)[0]["spec"]["nodeName"]
    names = [claim["spec"]["volumeName"] for claim in cluster.get("-n", "dfs", "pvc", *CLAIMS)]
    handles = [volume["spec"]["csi"]["volumeHandle"] for volume in cluster.get("pv", *names)]
    volumes = "|".join(handle.partition("@")[0] for handle in handles)
    ours = f'{{volume=~"{volumes}"}}'

    def alerted(name):
        alerts = f'ALERTS{{alertname="{name}", instance="{node}/mounts"}}'
        return len(query(f"dfs_volume_info{ours} and on (cluster, volume_id) {alerts}"))

    assert not alerted("DfsMountSessionLost")
    inside = cluster.node(int(node.removeprefix("node"))).enter()
    pids = cluster.run(*inside, "pgrep", "-f", f"fuse .*--volume ({volumes}) ").split()
    try:
        cluster.run(*inside, "kill", "-STOP", *pids)
        session.wait("DfsMountDown", lambda: alerted("DfsMountDown") == len(CLAIMS))
        for volume in volumes.split("|"):
            write = f"kubectl -n dfs exec deploy/backup -- dfs put -f /etc/hostname {volume}:/file"
            session.wait("another writer", partial(cluster.succeeds, *write.split()))
    finally:
        cluster.run(*inside, "kill", "-CONT", *pids)
    # The shared mount opens a new session. The exclusive one stays fenced until its pod ends.
    session.wait("DfsMountSessionLost", lambda: alerted("DfsMountSessionLost"))
    session.wait("DfsMountFenced", lambda: alerted("DfsMountFenced"))
    session.run(f"kubectl -n dfs delete --ignore-not-found pod {NAME}")
    session.wait("the mounts to recover", lambda: not alerted("DfsMountDown"))
