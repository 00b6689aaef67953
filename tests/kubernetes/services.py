"""The chart's optional services, which every scenario turns on, and a client for each."""

import hashlib
import re
import secrets

from kubernetes.daemons import CONTROL

from tests.support.plugins.needs import program_path

CACHE = "/var/lib/dfs-cache"
VALUES_OF_0_3 = f"s3.enabled=true,dashboard.enabled=true,mounts.cacheDir={CACHE}"
VALUES = f"{VALUES_OF_0_3},backup.enabled=true,backup.interval=15"
WORKLOADS = ("deploy/s3", "deploy/dashboard", "deploy/backup")
TARGET = "s3://backups/dfs"


def provide_backup_target(session, more_entries=""):
    """Start an object store outside Kubernetes, and give the namespace `dfs` its keys."""
    control, address = session.cluster.control, f"{CONTROL}:9000"
    if not (bucket := control.path("/srv/minio/backups")).exists():
        bucket.mkdir(parents=True)
        control.start(
            program_path("minio"),
            *("server", f"--address={address}", "/srv/minio"),
            HOME="/srv",
            MINIO_ROOT_USER="dummy-key",
            MINIO_ROOT_PASSWORD="dummy-secret",
            **dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off"),
        )
    session.run(
        "kubectl -n dfs create secret generic dfs-backup"
        f" --from-literal=AWS_ENDPOINT_URL=http://{address}"
        " --from-literal=AWS_ACCESS_KEY_ID=dummy-key"
        f" --from-literal=AWS_SECRET_ACCESS_KEY=dummy-secret {more_entries}"
    )
    session.run("kubectl -n dfs annotate pod -l app.kubernetes.io/name=backup look=now")
    arrived = "kubectl -n dfs exec deploy/backup -- test -r /etc/dfs-backup-env/AWS_ACCESS_KEY_ID"
    session.wait("the keys in the pod", lambda: session.cluster.succeeds(*arrived.split()))


def check(session):
    """Store an object through the gateway, restore it from a backup, and ask the dashboard."""
    session.rollout(*WORKLOADS)
    name, text = f"bucket-{secrets.token_hex(3)}", secrets.token_hex()
    session.dfs(f"volume create {name}")
    session.dfs(f"user add {name} --grant {name}:rw --output /tmp/{name}.dfs", pod="deploy/s3")
    keys = re.findall(
        r"^AWS_\w+=(.*)", session.dfs(f"user key add {name}", pod="deploy/s3"), re.MULTILINE
    )

    def request(method, body=""):
        options = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", ":".join(keys), "-X", method)
        header = f"x-amz-content-sha256: {hashlib.sha256(body.encode()).hexdigest()}"
        return _curl(session, "s3", f"/{name}/object", *options, "-H", header, "-d", body)

    request("PUT", text)
    assert request("GET") == text

    back_up(session, name, name)
    session.dfs(f"backup restore {name} {name}-restored --from {TARGET}", pod="deploy/backup")
    assert session.dfs(f"cat {name}-restored:/object") == text

    token = session.cluster.run(
        *("kubectl", "-n", "dfs", "get", "secret/dfs-metrics"),
        "--template={{base64decode .data.token}}",
    )

    def has_metrics():
        metrics = _curl(session, "dashboard", "/metrics", "--oauth2-bearer", token)
        return re.search(r"^dfs_health_status [01]\b", metrics, re.MULTILINE) and name in metrics

    session.wait("the dashboard to report the health and the new volume", has_metrics, 90)


def back_up(session, policy, subject):
    """Add a policy, and wait until the chart's pod has run it unasked."""
    session.dfs(f"backup add {subject} --name {policy} --to {TARGET}", pod="deploy/backup")

    def is_logged():
        log = session.cluster.run("kubectl", "-n", "dfs", "logs", "deploy/backup")
        return f"{policy}: made and verified" in log

    session.wait("the scheduled backup", is_logged, 90)


def _curl(session, service, path, *options):
    """Send a request to a Service from the newest node, where kube-proxy routes it."""
    cluster = session.cluster
    spec = cluster.get("-n", "dfs", f"service/{service}")[0]["spec"]
    url = f"http://{spec['clusterIP']}:{spec['ports'][0]['port']}{path}"
    curl = ("curl", "-sS", "--fail-with-body", "--max-time", "60")
    return cluster.run(*cluster.nodes[-1].enter("--net"), *curl, *options, url)
