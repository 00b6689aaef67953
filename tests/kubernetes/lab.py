"""The command line of the Kubernetes lab; see README.md."""

import os
import signal
import sys
import tempfile
import time
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from kubernetes import images
from kubernetes.cluster import Kubernetes

NODE = click.IntRange(1, 9)
VERBATIM = {"ignore_unknown_options": True, "allow_interspersed_args": False}


@click.group()
@click.option("--name", envvar="DFS_LAB", default="default", show_envvar=True, help="The cluster.")
@click.pass_context
def lab(context, name):
    """Run a real Kubernetes cluster in namespaces on this machine."""
    context.obj = Kubernetes(name)


@lab.command()
@click.option("--nodes", type=NODE, default=1, show_default=True, help="The number of nodes.")
@click.pass_obj
def up(cluster, nodes):
    """Run an empty cluster until Ctrl-C or `down`."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    with cluster.running(nodes):
        click.echo(f"Ready. Logs and the nodes' files are in {cluster.directory}.")
        while cluster.control.pid:
            time.sleep(0.1)


@lab.command()
@click.pass_obj
def down(cluster):
    """Remove the cluster and its files."""
    cluster.down()


@lab.command("add-node")
@click.argument("numbers", type=NODE, nargs=-1)
@click.pass_obj
def add_node(cluster, numbers):
    """Add a node, or start the nodes with these NUMBERS."""
    cluster.add_nodes(*numbers or [len(cluster.nodes) + 1])


@lab.command("kill-node")
@click.argument("number", type=NODE)
@click.pass_obj
def kill_node(cluster, number):
    """Kill all processes of a node, and keep its files."""
    cluster.node(number).kill()


@lab.command("add-disks")
@click.pass_obj
def add_disks(cluster):
    """Create a default StorageClass with two volumes per node."""
    cluster.add_disks()


@lab.command()
@click.argument("tag")
@click.option("--commit", help="Build this commit instead of the work tree.")
@click.pass_obj
def load(cluster, tag, commit):
    """Build the image dfs:TAG and push it to the cluster's registry."""
    with tempfile.TemporaryDirectory() as directory:
        tree = images.checkout(commit, Path(directory, "tree")) if commit else images.REPO
        cluster.load(images.dfs(f"dfs:{tag}", tree))


@lab.command(context_settings=VERBATIM)
@click.option("--node", type=NODE, help="Run the command on this node.")
@click.argument("command", nargs=-1, required=True)
@click.pass_obj
def run(cluster, node, command):
    """Run kubectl, helm or a shell against the cluster."""
    words = cluster.command(*(cluster.node(node).enter() if node else ()), *command)
    os.execvp(words[0], words)


if __name__ == "__main__":
    try:
        lab()
    except AssertionError as error:
        sys.exit(f"lab: {error}")
