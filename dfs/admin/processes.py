"""Starts and stops the daemons of a cluster directory, for `dfs cluster up` and `down`."""

import contextlib
import logging
import os
import re
import subprocess
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir, ManagedProcess, stop
from dfs.admin.local_waits import sampled_deadline, until_deadline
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
from dfs.env import Rpc
from dfs.errors import LOST_DISK, MUST_NOT_VOTE, ConfigError, DfsError, Unreachable
from dfs.system import linux
from dfs.system.progress import SAMPLE_INTERVAL, SoftTimeout

log = logging.getLogger(__name__)

Child = subprocess.Popen[bytes] | None
Started = tuple[ClusterNode, str, ManagedProcess, Child]
Failure = tuple[str, str]  # the process or node, what is wrong with it

START_TIMEOUT = SoftTimeout(60.0)  # seconds for each step of `up`
LOCK_TIMEOUT = SoftTimeout(60.0)  # seconds that `down` waits for a running `up`
EXIT_TIMEOUT = SoftTimeout(10.0)  # seconds a process is given to notice that its port is taken


async def start(path: Path, names: tuple[str, ...], timeout: float) -> list[str]:
    """Start local nodes, wait until each serves, and bootstrap the cluster if it is new.

    Metadata daemons cannot serve before a majority of them runs; without one it is enough that they
    answer pings.  `timeout`: seconds for each of these steps; a `SoftTimeout` pauses while a
    daemon is starved.  Returns the names of the nodes.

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
        failures += await _wait_for_answers(rpc, started, timeout)
        metadata = [entry for entry in started if entry[1] == METADATA]
        if not failures and await majority_runs(rpc, cluster, (node for node, *_ in metadata)):
            failures += await _wait_for_service(rpc, cluster, metadata, timeout, directory)
        if not failures and not names:
            failures += await _bootstrap(rpc, cluster, started, timeout, directory)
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


async def _wait_for_answers(rpc: Rpc, started: list[Started], timeout: float) -> list[Failure]:
    """Wait until each daemon answers a ping or has ended."""
    failures: list[Failure] = []

    async def wait(entry: Started) -> None:
        node, role, process, child = entry
        pids = partial(_pids, process)

        async def answers() -> None:
            try:
                await until_deadline(partial(wait_for_ping, rpc, node, role), timeout, pids)
            except DfsError as e:
                if child is not None:  # if its port is taken, it exits with an error
                    soft = isinstance(timeout, SoftTimeout)
                    grace = EXIT_TIMEOUT if soft else float(EXIT_TIMEOUT)
                    with sampled_deadline(grace, pids) as deadline:
                        while not deadline.expired():  # noqa: ASYNC110 - its end cancels this
                            await trio.sleep(SAMPLE_INTERVAL)
                failures.append(_unresponsive(entry, "answer", e))

        failures.extend(await _unless_ended([entry], answers))

    async with trio.open_nursery() as nursery:
        for entry in started:
            nursery.start_soon(wait, entry)
    return failures


async def _wait_for_service(
    rpc: Rpc, cluster: ClusterMap, metadata: list[Started], timeout: float, directory: ClusterDir
) -> list[Failure]:
    """Wait until each metadata daemon serves or has ended, or until too few of them are left."""
    failures: list[Failure] = []
    running = [node for node, *_ in metadata]

    async def wait(entry: Started) -> None:
        node = entry[0]

        async def serves() -> None:
            if why := await waits_for_others(rpc, cluster, node):
                log.warning(f"{node.name} does not serve yet: {why}")
                return
            try:  # it needs a majority, so every daemon here may be what delays it
                request = partial(wait_until_serving, rpc, node)
                await until_deadline(request, timeout, directory.pids)
            except DfsError as e:
                failures.append(_unresponsive(entry, "serve", e))

        if ended := await _unless_ended([entry], serves):
            failures.extend(ended)
            running.remove(node)
            if not await majority_runs(rpc, cluster, running):
                nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        for entry in metadata:
            nursery.start_soon(wait, entry)
    return failures


async def _bootstrap(
    rpc: Rpc, cluster: ClusterMap, started: list[Started], timeout: float, directory: ClusterDir
) -> list[Failure]:
    """Create the system volume of a new cluster, unless a daemon ends first."""
    request = partial(bootstrap, rpc, cluster)
    return await _unless_ended(started, partial(until_deadline, request, timeout, directory.pids))


async def _unless_ended(
    started: list[Started], work: Callable[[], Awaitable[object]]
) -> list[Failure]:
    """Await `work()`. If one of the daemons ends first, cancel it and return that failure."""
    failures: list[Failure] = []

    async def watch(entry: Started) -> None:
        failures.append(await _wait_ended(*entry))
        nursery.cancel_scope.cancel()

    error: DfsError | None = None
    async with trio.open_nursery() as nursery:
        for entry in started:
            nursery.start_soon(watch, entry)
        try:
            await work()
        except DfsError as e:  # re-raised below, without an exception group
            error = e
        nursery.cancel_scope.cancel()
    if error is not None and not failures:
        raise error
    return failures


async def _wait_ended(
    node: ClusterNode, role: str, process: ManagedProcess, child: Child
) -> Failure:
    """Wait until a daemon has ended, even one that an earlier command started, and say why."""
    pid = process.pid() if child is None else child.pid if child.poll() is None else None
    if pid is not None:
        with contextlib.suppress(ProcessLookupError):
            ended = linux.pidfd_open(pid)
            try:
                await trio.lowlevel.wait_readable(ended)
            finally:
                os.close(ended)
    status = "" if child is None else f" with status {child.wait()}"
    # the last line is the daemon's reason, after its own name
    said = re.sub(r"^ *dfs \w+: ", "", process.log_tail(1))
    process.pid_file.unlink(missing_ok=True)
    return process.name, f"ended{status}: {said}{replacement_advice(said, node, role)}"


def _unresponsive(entry: Started, verb: str, error: DfsError) -> Failure:
    node, role, process, _ = entry
    address = node.address(role)
    why = f"runs, but at {address} it does not {verb}: {reason(error, address)}"
    return process.name, f"{why}; see {process.log}"


def _pids(process: ManagedProcess) -> list[int]:
    return [] if (pid := process.pid()) is None else [pid]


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
