"""Starts and stops the daemons of a cluster directory, for `dfs cluster up` and `down`."""

import logging
import os
import re
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir, ManagedProcess, stop
from dfs.admin.nodes import (
    bootstrap,
    endpoint,
    majority_runs,
    reach,
    wait_for_ping,
    wait_until_serving,
    waits_for_others,
)
from dfs.admin.unmount import unmount_all
from dfs.base.formatting import count
from dfs.client.diagnosis import reason
from dfs.cluster.disks import disks_of, owner_of
from dfs.cluster.map import METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import AMNESIA
from dfs.errors import LOST_DISK, MUST_NOT_VOTE, ConfigError, DfsError, Unreachable
from dfs.system import linux

log = logging.getLogger(__name__)

Child = subprocess.Popen[bytes] | None
Started = tuple[ClusterNode, str, ManagedProcess, Child]
Failure = tuple[str, str]  # the process or node, what is wrong with it

LOCK_TIMEOUT = 60.0  # seconds that `down` waits for a running `up`
EXIT_TIMEOUT = 10.0  # seconds a process is given to notice that its port is taken


async def start(path: Path, names: tuple[str, ...], timeout: float) -> list[str]:
    """Start local nodes, wait until each serves, and bootstrap the cluster if it is new.

    Metadata daemons cannot serve before a majority of them runs; without one it is enough that they
    answer pings.  `timeout`: seconds for each of these steps.  Returns the names of the nodes.

    Raises `DfsError` that names every process that failed, after all others have been started.
    """
    directory = ClusterDir(path)
    cluster = directory.load_map()
    directory.become_owner(cluster)
    nodes = _choose(directory, cluster, names)
    failures = _refuse_blank(directory, nodes)
    started: list[Started] = []
    for node in nodes:
        for process, role in zip(directory.processes(node), directory.roles(node), strict=True):
            started.append((node, role, process, directory.start(node, role)))
    async with endpoint(cluster, directory) as rpc:
        failures += await _wait_for_all(
            started, "answer", lambda node, role: wait_for_ping(rpc, node, role, timeout=timeout)
        )
        metadata = [entry for entry in started if entry[1] == METADATA]
        if not failures and await majority_runs(rpc, cluster, (node for node, *_ in metadata)):

            async def serving(node: ClusterNode, _role: str) -> None:
                if why := await waits_for_others(rpc, cluster, node):
                    log.warning(f"{node.name} does not serve yet: {why}")
                else:
                    await wait_until_serving(rpc, node, timeout=timeout)

            failures += await _wait_for_all(metadata, "serve", serving)
        if not failures and not names:
            await bootstrap(rpc, cluster, timeout=timeout)
    if failures:
        raise ExceptionGroup("up", [DfsError(f"{name}: {why}") for name, why in sorted(failures)])
    new = sum(child is not None for *_, child in started)
    log.info(
        f"up: {', '.join(node.name for node in nodes)} "
        f"({count(new, 'process')} started, {len(started) - new} already running)"
    )
    return [node.name for node in nodes]


def _refuse_blank(directory: ClusterDir, nodes: list[ClusterNode]) -> list[Failure]:
    """Report missing data directories. The node's other daemon is still started."""
    missing = [(node, " and ".join(map(str, directory.missing(node)))) for node in nodes]
    return [
        (node.name, f"{gone}: the directory or its MARKER file is missing. {_remedy(node)}")
        for node, gone in missing
        if gone
    ]


def _remedy(node: ClusterNode) -> str:
    if node.metadata_addr:
        return AMNESIA
    return f"Mount the disk, or run `dfs node disk replace {node.name}` if it is lost"


async def _wait_for_all(
    started: list[Started], verb: str, until: Callable[[ClusterNode, str], Awaitable[None]]
) -> list[Failure]:
    """Await `until(node, role)` for each process, unless it ends; `verb` names what it must do."""
    failures: list[Failure] = []

    async def wait(node: ClusterNode, role: str, process: ManagedProcess, child: Child) -> None:
        address = node.address(role)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch, child, process, node, role, nursery.cancel_scope)
            try:
                await until(node, role)
            except DfsError as e:
                if child is not None:
                    await trio.sleep(EXIT_TIMEOUT)  # if its port is taken, it exits with an error
                why = f"runs, but at {address} it does not {verb}: {reason(e, address)}"
                failures.append((process.name, f"{why}; see {process.log}"))
            nursery.cancel_scope.cancel()

    async def watch(
        child: Child, process: ManagedProcess, node: ClusterNode, role: str, scope: trio.CancelScope
    ) -> None:
        """Notice at once that a process ended instead of waiting for it to answer."""
        if child is None:
            return
        ended = linux.pidfd_open(child.pid)
        try:
            await trio.lowlevel.wait_readable(ended)
        finally:
            os.close(ended)
        child.wait()
        # the last line is the daemon's reason, after its own name
        said = re.sub(r"^ *dfs \w+: ", "", process.log_tail(1))
        said += replacement_advice(said, node, role)
        failures.append((process.name, f"ended with status {child.returncode}: {said}"))
        process.pid_file.unlink(missing_ok=True)
        scope.cancel()

    async with trio.open_nursery() as nursery:
        for entry in started:
            nursery.start_soon(wait, *entry)
    return failures


def replacement_advice(said: str, node: ClusterNode, role: str) -> str:
    """Return advice to append to the error of a daemon whose data can no longer be trusted."""
    if role == METADATA and (LOST_DISK in said or MUST_NOT_VOTE in said):
        return f": `dfs cluster node replace {node.name} NEW` stages a new node in its place"
    return ""


async def bootstrap_cluster(file: Path, timeout: float) -> bool:
    """Wait for a cluster's nodes and make its system volume; False if it has one."""
    with trio.move_on_after(timeout):
        while True:
            try:
                async with reach(file) as cluster:
                    return await bootstrap(cluster.rpc, cluster.get_map(), timeout=timeout)
            except Unreachable:
                await trio.sleep(1)
    async with reach(file) as cluster:
        return await bootstrap(cluster.rpc, cluster.get_map(), timeout=timeout)


def stop_nodes(path: Path, names: tuple[str, ...]) -> list[str]:
    """Stop local nodes and return their names. Without `names`, also end the local mounts."""
    directory = ClusterDir(path)
    cluster = directory.load_map()
    nodes = _choose(directory, cluster, names)
    if not names:
        unmount_all(directory)
    # also those whose data directories were removed meanwhile
    processes = [
        directory.process(node, role) for node in nodes for role in ROLES if node.address(role)
    ]
    if not names:  # a removed member runs until another daemon tells it of its removal
        members = {process.name for process in processes}
        processes += [x for x in directory.recorded_daemons() if x.name not in members]
    running = [process for process in processes if process.pid() is not None]
    for name in stop(processes):
        log.warning(f"{name} did not stop by itself and was killed")
    log.info(
        f"down: {', '.join(node.name for node in nodes)} ({count(len(running), 'process')} stopped)"
    )
    return [node.name for node in nodes]


def _choose(
    directory: ClusterDir, cluster: ClusterMap, names: tuple[str, ...]
) -> list[ClusterNode]:
    present = directory.local_nodes(cluster)
    local = [node for node in cluster.nodes if node in present or directory.missing(node)]
    if not names:
        if not local:
            raise ConfigError(
                f"no node of the cluster has its data in {directory.path}: create the directories "
                "of a node with `dfs node format`"
            )
        return local
    known = {node.name: node for node in local}
    unknown = [name for name in names if name not in known and not disks_of(local, name)]
    if unknown:
        raise ConfigError(
            f"no node {', '.join(unknown)} in {directory.path}; there are: {', '.join(known)}"
        )
    chosen = (node for name in names for node in local if name in (node.name, owner_of(node)))
    return list(dict.fromkeys(chosen))
