"""Failures of nodes and of the control plane.  Each lasts for the length of a block."""

import contextlib
import subprocess

from kubernetes import daemons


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


def _signal(host, name, pids):
    subprocess.run([*host.enter(), "kill", f"-{name}", *pids], check=True)
