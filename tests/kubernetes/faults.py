"""Failures of pods, of nodes and of the control plane.  Most last for the length of a block."""

import contextlib
import subprocess

from kubernetes import daemons


def kill_pod(session, pod):
    """Kill all processes of a pod's containers, and wait until kubelet has started new ones."""
    name, node = pod["metadata"]["name"], session.cluster.node(int(pod["spec"]["nodeName"][4:]))
    before = set(session.containers("-n", "dfs", name).values())
    session.say(f"kill {name} on {node.name}")
    _signal(node, "KILL", _pids_of_containers(node, before))

    def has_restarted():
        return len(set(session.containers("-n", "dfs", name).values()) - before) == len(before)

    session.wait("its new containers", has_restarted)


def reboot(session, number):
    """Like systemd, stop kubelet, and give all processes of all containers SIGTERM and 90 s."""
    node = session.cluster.node(number)
    containers = session.containers("-A", f"--field-selector=spec.nodeName={node.name}").values()
    session.say(f"reboot {node.name}")
    _signal(node, "TERM", _pids(node, "^kubelet ") + _pids_of_containers(node, containers))
    session.wait("the containers to end", lambda: not _pids_of_containers(node, containers), 90)
    node.kill()
    session.cluster.add_nodes(number)


@contextlib.contextmanager
def cut_off(session, number):
    port = f"port{session.cluster.node(number).pid}"
    session.say(f"cut node{number} off")
    session.cluster.control.ip(f"link set {port} nomaster")
    try:
        yield
    finally:
        session.say(f"reconnect node{number}")
        session.cluster.control.ip(f"link set {port} master switch")


@contextlib.contextmanager
def powered_off(session, number):
    """The node leaves the network first, because a dead machine closes no connection."""
    node = session.cluster.node(number)
    session.say(f"power node{number} off")
    session.cluster.control.ip(f"link set port{node.pid} nomaster")
    node.kill()
    try:
        yield
    finally:
        session.say(f"power node{number} on")
        session.cluster.add_nodes(number)


@contextlib.contextmanager
def without_kubelet(session, number):
    node = session.cluster.node(number)
    session.say(f"kill the kubelet of node{number}")
    _signal(node, "KILL", _pids(node, "^kubelet "))
    try:
        yield
    finally:
        session.say(f"start the kubelet of node{number}")
        daemons.start_kubelet(node)


@contextlib.contextmanager
def paused(session, what, pattern):
    """Stop the processes of all hosts whose command lines match."""
    control = session.cluster.control
    pids = _pids(control, pattern)
    session.say(f"pause {what}")
    _signal(control, "STOP", pids)
    try:
        yield
    finally:
        _signal(control, "CONT", pids)
        session.say(f"resume {what}")


def _pids(host, pattern):
    """The IDs in the host's own PID namespace, which has only processes of the lab."""
    return subprocess.check_output([*host.enter(), "pgrep", "-f", pattern], text=True).split()


def _pids_of_containers(node, containers):
    """The IDs, in the node's PID namespace, of the processes in these containers."""
    table = subprocess.check_output([*node.enter(), "ps", "-ewwo", "pid=,cgroup="], text=True)
    groups = [container.removeprefix("containerd://") for container in containers]
    return [row.split()[0] for row in table.splitlines() if any(group in row for group in groups)]


def _signal(host, name, pids):
    """Signal processes, of which some may have ended meanwhile."""
    command = [*host.enter(), "env", "LC_ALL=C", "kill", f"-{name}", *pids]
    errors = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    assert all("No such process" in line for line in errors.splitlines()), errors
