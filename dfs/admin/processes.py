"""Starts and stops the daemons of a cluster directory, for `dfs cluster up` and `down`.

A metadata daemon first *answers* pings, and *serves* requests only after a majority has registered
its start. A daemon is *starved* while it waits for a CPU or a busy disk (`dfs.system.progress`). An
empty tuple of `names` selects all local nodes.
"""

import contextlib
import logging
import os
import re
import shlex
import subprocess
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import trio

from dfs.admin.backups.timers.background import BackgroundTimer
from dfs.admin.local import ClusterDir, ManagedProcess, stop
from dfs.admin.mounting.mounts import mounts_of_cluster
from dfs.admin.mounting.unmount import unmount_all
from dfs.admin.nodes import (
    bootstrap,
    endpoint,
    majority_runs,
    reach,
    wait_for_ping,
    wait_until_serving,
    waits_for_others,
)
from dfs.base.formatting import count, printable
from dfs.client.diagnosis import reason
from dfs.cluster.disks import disks_of, owner_of
from dfs.cluster.map import METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import AMNESIA
from dfs.daemon.links.new_addresses import with_changes
from dfs.env import Rpc
from dfs.errors import LOST_DISK, MUST_NOT_VOTE, ConfigError, DfsError, Unreachable
from dfs.mounts.local_waits import move_on_at_expiry, until_deadline
from dfs.mounts.mount_users import is_stopped
from dfs.system import linux
from dfs.system.progress import ProgressDeadline, SoftTimeout

log = logging.getLogger(__name__)

Failure = tuple[str, str]  # the process or node, what is wrong with it

START_TIMEOUT = SoftTimeout(60.0)  # seconds for each step of `up`
LOCK_TIMEOUT = SoftTimeout(60.0)  # seconds that `down` waits for a running `up`
EXIT_TIMEOUT = SoftTimeout(10.0)  # seconds a process is given to notice that its port is taken
ADDRESS_POLL = 0.2  # seconds
GRACE = 5.0  # seconds after a daemon's death in which `up` waits for the outcome of the others


@dataclass(frozen=True, slots=True)
class _AwaitedDaemon:
    """A daemon that `up` has started, or has found running."""

    node: ClusterNode
    role: str
    process: ManagedProcess
    child: subprocess.Popen[bytes] | None  # None if an earlier command started the daemon
    log_start: int  # the size of its log before this command

    def pids(self) -> list[int]:
        """Return its pid, unless it has ended."""
        if self.child is not None:
            return [self.child.pid] if self.child.poll() is None else []
        pid = self.process.pid()
        return [] if pid is None else [pid]


class _StartupWatch:
    """Watches all daemons for the whole of `up`, and collects their failures."""

    def __init__(self, daemons: list[_AwaitedDaemon]) -> None:
        self.daemons = daemons
        self.failures: dict[str, str] = {}  # by the name of the process
        self._steps: dict[str, trio.CancelScope] = {}  # the current step of each process

    async def run(self, work: Callable[[], Awaitable[None]]) -> None:
        """Await `work()`, but for at most `GRACE` seconds after the latest death of a daemon.

        Daemons often fail for a common reason, and the grace lets the error name them all. It is
        fixed, so that a starved daemon does not delay the report. A death replaces the `DfsError`
        of `work`, which it has probably caused.
        """
        error: DfsError | None = None
        async with trio.open_nursery() as nursery:
            for daemon in self.daemons:
                nursery.start_soon(self._watch, daemon, nursery.cancel_scope)
            try:
                await work()
            except DfsError as e:  # re-raised below, without an exception group
                error = e
            nursery.cancel_scope.cancel()
        # A daemon may have died just as the work finished, before its watcher could run.
        for daemon in self.daemons:
            if not daemon.pids():
                self._note_death(daemon)
        if error is not None and not self.failures:
            raise error

    async def for_each(
        self, daemons: list[_AwaitedDaemon], step: Callable[[_AwaitedDaemon], Awaitable[str]]
    ) -> None:
        """Run `step` for all daemons at once. It returns what is wrong with a daemon, or ""."""

        async def run_step(daemon: _AwaitedDaemon) -> None:
            name = daemon.process.name
            if name in self.failures:  # its watcher ran first, and found no step to cancel
                return
            with trio.CancelScope() as self._steps[name]:
                if why := await step(daemon):
                    self.failures.setdefault(name, why)

        async with trio.open_nursery() as nursery:
            for daemon in daemons:
                nursery.start_soon(run_step, daemon)

    async def _watch(self, daemon: _AwaitedDaemon, command: trio.CancelScope) -> None:
        for pid in daemon.pids():
            await _wait_ended(pid)
        self._note_death(daemon)
        if step := self._steps.get(daemon.process.name):
            step.cancel()
        command.relative_deadline = GRACE

    def _note_death(self, daemon: _AwaitedDaemon) -> None:
        self.failures[daemon.process.name] = _describe_death(daemon)
        daemon.process.pid_file.unlink(missing_ok=True)


async def start(path: Path, names: tuple[str, ...], timeout: float) -> list[str]:
    """Start local nodes, wait until each serves, and bootstrap the cluster if it is new.

    Metadata daemons cannot serve before a majority of them runs; without one it is enough that they
    answer pings.  `timeout`: seconds for each of these steps; a `SoftTimeout` pauses while a
    daemon is starved.  Returns the names of the nodes.

    Raises `DfsError` that names every process that failed, after all others have been started.
    Once a daemon has died, the others have `GRACE` seconds left to answer or to fail.
    """
    directory = ClusterDir(path)
    stored = directory.load_map()
    cluster = with_changes(stored, directory.address_changes(stored))
    directory.become_owner(cluster)
    nodes = _choose(directory, cluster, names)
    failures = _refuse_blank(directory, nodes)
    started = [_launch(directory, node, role) for node in nodes for role in directory.roles(node)]
    watch = _StartupWatch(started)

    async def wait_until_up(rpc: Rpc) -> None:
        await watch.for_each(started, partial(_wait_for_answer, rpc, timeout))
        if failures or watch.failures:
            return
        if await majority_runs(rpc, cluster, _running_here(directory, cluster)):
            metadata = [daemon for daemon in started if daemon.role == METADATA]
            serves = partial(_wait_for_service, rpc, cluster, directory, timeout)
            await watch.for_each(metadata, serves)
            if cluster is not stored and not watch.failures:
                await _wait_for_new_addresses(directory, started, timeout)
        if not watch.failures and not names:
            await until_deadline(partial(bootstrap, rpc, cluster), timeout, directory.pids)

    async with endpoint(cluster, directory) as rpc:
        await watch.run(partial(wait_until_up, rpc))
    failures += watch.failures.items()
    if failures:
        raise ExceptionGroup("up", [DfsError(f"{name}: {why}") for name, why in sorted(failures)])
    BackgroundTimer(directory.path, directory.file).resume()
    new = sum(daemon.child is not None for daemon in started)
    log.info(
        f"up: {', '.join(node.name for node in nodes)} "
        f"({count(new, 'process')} started, {len(started) - new} already running)"
    )
    return [node.name for node in nodes]


async def _wait_for_new_addresses(
    directory: ClusterDir, daemons: list[_AwaitedDaemon], timeout: float
) -> None:
    """Wait until the map has the addresses that daemons got offline, because clients follow it."""
    wanted = {daemon.node.address(daemon.role) for daemon in daemons}
    with trio.move_on_after(timeout):
        while True:
            nodes = directory.load_map().nodes
            if wanted <= {node.address(role) for node in nodes for role in ROLES}:
                return
            await trio.sleep(ADDRESS_POLL)
    raise DfsError("the cluster map lacks the new addresses: see the logs of the metadata daemons")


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


def _launch(directory: ClusterDir, node: ClusterNode, role: str) -> _AwaitedDaemon:
    process = directory.process(node, role)
    log_start = process.log_size()
    child = directory.start(node, role)
    return _AwaitedDaemon(node, role, process, child, log_start)


def _running_here(directory: ClusterDir, cluster: ClusterMap) -> list[ClusterNode]:
    """Return the local nodes whose metadata daemon runs. A ping would miss a starved daemon."""
    running = []
    for node in directory.local_nodes(cluster):
        pid = directory.process(node, METADATA).pid() if node.metadata_addr else None
        if pid is not None and not is_stopped(pid):
            running.append(node)
    return running


async def _wait_for_answer(rpc: Rpc, timeout: float, daemon: _AwaitedDaemon) -> str:
    """Wait until a daemon answers a ping. Return what is wrong with it, or ""."""
    request = partial(wait_for_ping, rpc, daemon.node, daemon.role)
    try:
        await until_deadline(request, timeout, daemon.pids)
    except DfsError as e:
        if daemon.child is not None:  # if its port is taken, it exits with a better explanation
            seconds = EXIT_TIMEOUT if isinstance(timeout, SoftTimeout) else float(EXIT_TIMEOUT)
            with move_on_at_expiry(ProgressDeadline(seconds, daemon.pids, trio.current_time)):
                await trio.sleep_forever()  # `_StartupWatch` cancels this step if the daemon exits.
        return _unresponsive(daemon, "answer", e)
    return ""


async def _wait_for_service(
    rpc: Rpc, cluster: ClusterMap, directory: ClusterDir, timeout: float, daemon: _AwaitedDaemon
) -> str:
    """Wait until a metadata daemon serves. Return what is wrong with it, or ""."""
    node = daemon.node
    if why := await waits_for_others(rpc, cluster, node, _running_here(directory, cluster)):
        log.warning(f"{node.name} does not serve yet: {why}")
        return ""
    try:  # it needs a majority, so every daemon here may be what delays it
        await until_deadline(partial(wait_until_serving, rpc, node), timeout, directory.pids)
    except DfsError as e:
        return _unresponsive(daemon, "serve", e)
    return ""


async def _wait_ended(pid: int) -> None:
    """Wait until a process has ended, even one that an earlier command started."""
    with contextlib.suppress(ProcessLookupError):
        ended = linux.pidfd_open(pid)
        try:
            await trio.lowlevel.wait_readable(ended)
        finally:
            os.close(ended)


def _describe_death(daemon: _AwaitedDaemon) -> str:
    status = "" if daemon.child is None else f" with status {daemon.child.wait()}"
    # The last line is the daemon's reason, after its own name.
    last_line = daemon.process.log_tail(1, since=daemon.log_start)
    message = re.sub(r"^ *(dfs \w+: )?", "", last_line)
    if not message:
        return f"ended{status} without a message; see {daemon.process.log}"
    return f"ended{status}: {message}{replacement_advice(message, daemon.node, daemon.role)}"


def _unresponsive(daemon: _AwaitedDaemon, verb: str, error: DfsError) -> str:
    address = daemon.node.address(daemon.role)
    why = f"runs, but at {address} it does not {verb}: {reason(error, address)}"
    return f"{why}; see {daemon.process.log}"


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
    """Stop local nodes and return their names. Without `names`, also end the local mounts.

    Raises `DfsError` after it has stopped the nodes if a mount has lost writes.
    """
    directory = ClusterDir(path)
    cluster = directory.load_map()
    nodes = _choose(directory, cluster, names)
    if not names:
        BackgroundTimer(directory.path, directory.file).stop()
    losses = [] if names else unmount_all(directory)
    # These belong to a terminal, a service manager or another user, and may outlast a restart.
    remaining = [] if names else mounts_of_cluster(cluster.cluster_id)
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
    for where in map(printable, remaining):
        log.warning(
            f"{where} stays mounted, because it runs in the foreground or uses another cluster"
            " file, and it cannot save writes while the cluster is down: to end it safely, run"
            f" `dfs cluster up`, then `dfs umount {shlex.quote(where)}`"
        )
    if losses:
        raise DfsError(f"the nodes are stopped; {'; '.join(map(str, losses))}")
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
