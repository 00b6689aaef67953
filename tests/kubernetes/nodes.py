"""What operators and other tenants do to nodes."""

import contextlib
import os
import re

from kubernetes import workloads

UNITS = {"m": 1e-3, "": 1, "Ki": 1 << 10, "Mi": 1 << 20, "Gi": 1 << 30}


def drain(session, name):
    session.run(f"kubectl drain {name} --ignore-daemonsets --delete-emptydir-data")


def daemons_on(session, name):
    roles = "app.kubernetes.io/name in (metadata,chunkserver)"
    selection = ("-n", "dfs", "-l", roles, f"--field-selector=spec.nodeName={name}")
    return [pod["metadata"]["name"] for pod in session.cluster.get("pods", *selection)]


def give_up_disks(session, pods):
    """Let the daemons of a deleted node start on another one, as the manual says."""
    for pod in pods:
        session.run(f"kubectl delete pv dfs.data-{pod} --ignore-not-found --wait=false")
        session.run(f"kubectl -n dfs delete pvc/data-{pod} pod/{pod} --wait=false")


@contextlib.contextmanager
def slow_chunk_traffic(session, number):
    """Limit what a node receives from chunkservers, so that a refill outlasts a drain."""
    port = f"dev port{session.cluster.node(number).pid}"
    rules = f"""\
qdisc add {port} root handle 1: htb
class add {port} parent 1: classid 1:1 htb rate 40mbit
filter add {port} parent 1: protocol ip u32 match ip sport 7402 0xffff flowid 1:1
filter add {port} parent 1: protocol ip u32 match ip dport 7402 0xffff flowid 1:1
"""
    session.cluster.run("tc", "-batch", "-", input=rules)
    yield
    session.cluster.run("tc", "qdisc", "delete", *port.split(), "root")


@contextlib.contextmanager
def fully_requested(session, *names):
    """Run pods that request all CPU time and memory that these nodes have left."""
    cluster = session.cluster
    for name in names:
        allocatable = cluster.get(f"node/{name}")[0]["status"]["allocatable"]
        description = cluster.run("kubectl", "describe", "node", name)
        requested = dict(re.findall(r"^  (cpu|memory) +(\w+) \(", description, re.MULTILINE))
        cpu, memory = (_amount(allocatable[r]) - _amount(requested[r]) for r in ("cpu", "memory"))
        container = {
            "name": "tenant",
            "image": "busybox:1.36",
            "command": workloads.until_stopped(),
            "resources": {"requests": {"cpu": f"{cpu:.3f}", "memory": memory}},
        }
        spec = {"nodeName": name, "containers": [container]}
        cluster.apply(workloads.pod(f"tenant-{name}", "tenant", spec))
    session.run("kubectl wait --for=condition=Ready --timeout=2m pod -l app=tenant")
    before = session.containers("-l", "app=tenant")
    yield
    assert session.containers("-l", "app=tenant") == before
    session.run("kubectl delete pod -l app=tenant")


def mount_empty_disk(session, node, path):
    """Mount a new file system on a node, until its next boot."""
    script = 'disk=$(mktemp -p /srv); mkfs.ext4 -q -E lazy_journal_init "$disk" 20G\n'
    script += 'mount --mkdir -o loop,nobarrier,noinit_itable "$disk" "$0"'
    session.cluster.run(*node.enter(), "sh", "-ec", script, path)


def fill_disk(node, percent):
    disk = os.statvfs(node.path("/var/lib"))
    blocks = disk.f_bavail - disk.f_blocks * (100 - percent) // 100
    with node.path("/var/lib/ballast").open("xb") as file:
        os.posix_fallocate(file.fileno(), 0, blocks * disk.f_frsize)


def mebibytes_in(session, node, directory):
    """The size of a directory.  `du` still prints it if a file vanishes meanwhile."""
    return int(session.cluster.attempt("du", "-sm", node.path(directory)).stdout.split()[0])


def _amount(quantity):
    number, unit = re.fullmatch(r"(\d+)(\w*)", quantity).groups()
    return int(number) * UNITS[unit]
