"""The life cycle that both daemons share, around the service of their role.

`main` reads the data directory's marker, takes its lock, loads the newest cluster map, builds the
`Env`, and runs the service until SIGTERM or SIGINT. On an error it prints the cause and the next
step in one line, and exits with status 1.

On `RestartRequired`, the process executes itself again. The *marker* is the file that says to which
cluster, node and role a data directory belongs. A *fork* means that two cluster maps contradict
each other (`dfs.rpc.mapkeeper`).
"""

import argparse
import contextlib
import faulthandler
import logging
import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from random import SystemRandom
from typing import NoReturn, Protocol

import trio

from dfs.auth.audit import AuditDecoder, AuditLog
from dfs.auth.credentials import FILE as CREDENTIAL_FILE
from dfs.auth.credentials import LENIENT, Credential, revocation_reason
from dfs.auth.credentials import VARIABLE as CREDENTIAL
from dfs.auth.local_trust import EVERYBODY, VARIABLE, LocalTrust
from dfs.base.clock import SystemClock
from dfs.cluster.address import is_address, is_local
from dfs.cluster.disks import misplacement
from dfs.cluster.eras import era_of
from dfs.cluster.map import CHUNK, METADATA, ClusterMap
from dfs.daemon import trends
from dfs.daemon.arguments import metrics_address, parse_arguments, service_options
from dfs.daemon.datadir import (
    MARKER,
    PROGRAMS,
    RECOVERED_MAP,
    DirectoryMarker,
    read_map,
    read_marker,
)
from dfs.daemon.disk_watchdog import DiskWatchdog
from dfs.daemon.health import Health, read_exit_reason, save_exit_reason
from dfs.daemon.job_pool import WorkerProcesses
from dfs.daemon.links import new_addresses
from dfs.daemon.links.sampler import sample_links
from dfs.daemon.log_level_handler import set_log_level
from dfs.daemon.metrics import (
    MetricsPage,
    MetricsServer,
    measure_build,
    measure_disk,
    measure_rpc,
    metrics_handler,
)
from dfs.daemon.resources import ProcessResources
from dfs.daemon.stopping import cancel_on_signal
from dfs.disk.real import RealDisk
from dfs.disk.reserving import ReservingDisk
from dfs.env import Answer, Disk, Env, RequestContext
from dfs.errors import Busy, ConfigError, DfsError, StoreFailed, leaves
from dfs.rpc import calls
from dfs.rpc.endpoint import RpcEndpoint
from dfs.rpc.grant_cache import GrantCache
from dfs.rpc.mapkeeper import MapKeeper
from dfs.system.file_limit import raise_file_limit
from dfs.system.interrupt import is_interrupt
from dfs.system.log_level import allow_log_level_changes
from dfs.system.logs import start_logging
from dfs.system.memory.allocator import trim_heap_periodically, tune_allocator
from dfs.system.memory.python_gc import freeze_startup_objects
from dfs.system.scheduling import timeslice
from dfs.system.scheduling.beat import round_to_beat
from dfs.system.scheduling.poller import current_poller
from dfs.system.systemd import ALIVE, READY, SOCKET, notify, status, watchdog
from dfs.system.usertext import trim_environment
from dfs.system.vfs import pathcheck
from dfs.wire.methods import node_rpc

log = logging.getLogger("dfs.daemon")  # scripts wait for "dfs.daemon: serving"

NOTIFY_INTERVAL = 5.0  # seconds between status updates to systemd
RESERVES = {METADATA: 16 << 20, CHUNK: 2 << 20}  # bytes for small writes on a full disk
FORK = "fork"  # in the data directory: the message about a forked cluster map


class DaemonService(Protocol):
    """The service of one role: a metadata node or a chunkserver."""

    async def run(
        self, address: str, *, task_status: trio.TaskStatus[str] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled; report the bound address once it serves."""
        ...

    metrics_address: str  # HOST:PORT of our metrics, for `node.status`; set once they are served

    def backlogs(self) -> dict[str, int]:
        """Return the number of items that each kind of background work has left."""
        ...

    def measure(self, page: MetricsPage) -> None:
        """Add the current values to a page of metrics."""
        ...

    def audit_decoders(self) -> dict[str, AuditDecoder]:
        """Return the functions that describe this service's changes, by RPC name."""
        ...

    health: Health


MakeService = Callable[[Env, int, MapKeeper], DaemonService]  # The int is the node's number.


class RestartRequired(DfsError):
    """The daemon must restart: its address or credential changed, or the cluster was recovered."""


def main(role: str, make: MakeService, argv: list[str] | None = None) -> NoReturn:
    """Run the daemon of `role`; never returns."""
    faulthandler.enable()
    trim_environment()
    # The daemon adds to its environment for its worker processes.  A restart must decide anew.
    environment = dict(os.environ)
    program = f"dfs {PROGRAMS[role]}"
    try:
        args = parse_arguments(role, argv)
    except ConfigError as e:
        sys.stderr.write(f"{program}: {e}\n")
        sys.exit(1)
    start_logging(args.log_level)
    allow_log_level_changes()
    try:
        _run(role, make, args)
    except BaseException as e:
        if is_interrupt(e):  # it came before the signal handler was installed
            raise
        if any(isinstance(leaf, RestartRequired) for leaf in leaves(e)):
            log.info(
                "%s", next(str(leaf) for leaf in leaves(e) if isinstance(leaf, RestartRequired))
            )
            again = [sys.executable, *sys.orig_argv[1:]]
            os.execve(sys.executable, again, environment)  # noqa: S606 - ourselves
        lines = {str(leaf) for leaf in leaves(e) if isinstance(leaf, DfsError)}
        if not lines or any(not isinstance(leaf, DfsError) for leaf in leaves(e)):
            log.exception("stopped by an unexpected error")
        for line in sorted(lines) or [f"internal error, see above: {e!r}"]:
            sys.stderr.write(f"{program}: {line}\n")
        sys.exit(1)
    sys.exit(0)


def _run(role: str, make: MakeService, args: argparse.Namespace) -> None:
    marker = read_marker(args.data, role)
    # The directory of a disk is a link, and messages should name the mount point.
    disk = ReservingDisk(
        args.data.resolve() if pathcheck.is_symlink(args.data) else args.data, RESERVES[role]
    )
    disk.lock()
    try:
        cluster = load_map(disk, args.map, marker)
        node = cluster.node(marker.number)
        changes = new_addresses.read_changes(args.data, cluster)
        known_as = changes.get(node.address(role), node.address(role))
        address = args.listen or known_as
        credential = find_credential(args.data)
        check_address(address, insecure=args.insecure_listen_any or credential is not None)
        metrics = metrics_address(args.metrics) if args.metrics else None
        raise_file_limit()
        tune_allocator()
        timeslice.set_timeslice(timeslice.SHORT)
        service = _Daemon(
            role,
            partial(make, **service_options(args)),
            marker.number,
            address,
            args.insecure_listen_any,
            metrics,
            known_as,
            choose_trust(args, credential),
            credential,
            AuditLog(args.audit, SystemClock(), opens=args.audit_opens) if args.audit else None,
            misplacement(node.name, args.data.parent.name),
            changes,
        )
        try:
            trio.run(service.run, disk, cluster)
        except BaseException as e:
            if failures := sorted({str(x) for x in leaves(e) if isinstance(x, StoreFailed)}):
                save_exit_reason(disk, SystemClock(), "; ".join(failures))
            raise
    finally:
        disk.close()


@dataclass(frozen=True, slots=True)
class _Daemon:
    """The configuration of one daemon process, and the tasks that run around its service."""

    role: str
    make: MakeService
    number: int
    address: str
    insecure: bool
    metrics: tuple[str, int] | None
    known_as: str  # the address for others, which may differ from `address`
    trust: LocalTrust
    credential: Credential | None
    audit: AuditLog | None
    misplaced: str  # only a warning, because a reboot can reorder the disks of all machines at once
    address_changes: dict[str, str]  # that the map still lacks (`new_addresses.py`)

    async def run(self, disk: ReservingDisk, cluster: ClusterMap) -> None:
        await current_poller().enable()
        clock = SystemClock()
        random = SystemRandom()
        # The endpoint and the map keeper need each other, so the lambdas look `keeper` up later.
        make_endpoint: Callable[..., RpcEndpoint] = partial(
            RpcEndpoint,
            cluster_id=cluster.cluster_id,
            name=f"{cluster.node(self.number).name}/{self.role}",
            clock=clock,
            random=random,
            epoch=lambda: keeper.current.epoch,
            insecure=self.insecure,
            trust=self.trust,
            credential=self.credential,
            welcome=lambda peer: revocation_reason(keeper.current, peer),
            redirects=self.address_changes,
        )
        endpoint = make_endpoint(audit=self.audit)
        keeper: MapKeeper = MapKeeper(
            cluster,
            save=lambda data: disk.write_atomic("map", data),
            rpc=endpoint,
            clock=clock,
            random=random,
            own=self.address,
            alarm=read_fork_alarm(disk),
            note=lambda text: disk.write_atomic(FORK, text.encode()),
            known_as=self.known_as,
        )
        endpoint.users = users = GrantCache(endpoint, keeper, clock, random)
        async with WorkerProcesses() as processes:
            env = Env(clock, disk, endpoint, processes, random)
            service = self.make(env, self.number, keeper)
            if self.audit is not None:
                self.audit.add_decoders(service.audit_decoders())
                service.health.advise(self.audit.file.problem, code="AUDIT_LOG_FAILING")
            disk_watchdog = DiskWatchdog(
                self.number, self.role, Path(disk.path()), service.health, keeper, make_endpoint
            )
            async with trio.open_nursery() as outer:
                # The endpoint starts before its users and ends after them, so that a daemon that
                # stops at any point can still announce its departure.
                scope = trio.CancelScope()
                await outer.start(cancel_on_signal, scope, endpoint, keeper)
                self._log_identity(cluster)
                await outer.start(endpoint.run)
                outer.start_soon(_recheck_certificates, keeper, endpoint)
                outer.start_soon(users.run, endpoint.connected, endpoint.review)
                outer.start_soon(processes.tidy)
                with scope:
                    async with disk_watchdog.watching():
                        await outer.start(disk.keep_reserve, lambda: bool(service.health.starting))
                        await self._serve(env, endpoint, disk, keeper, service)
                outer.cancel_scope.cancel()
        log.info("stopped")

    async def _watch_map(self, keeper: MapKeeper) -> None:
        """Watch the map; raise `ConfigError` if this node is removed, or `RestartRequired`."""
        node_id = keeper().node(self.number).node_id
        era = era_of(keeper().epoch)
        while True:
            check_not_removed(keeper.current, node_id)
            if self.role == METADATA and era_of(keeper.current.epoch) > era:
                raise RestartRequired(
                    "the cluster went through a forced recovery: restarting to rejoin it"
                )
            self._check_address(keeper.current)
            await keeper.wait_for(keeper.current.epoch + 1)

    async def _watch_files(self, data: Path) -> None:
        """Raise `RestartRequired` when the credential changes or a recovery is ordered."""
        credential = data / CREDENTIAL_FILE
        lenient = data / LENIENT
        recovered_map = data / RECOVERED_MAP
        before = _signature(credential, lenient)
        while True:
            await trio.sleep(round_to_beat(1))
            if _signature(credential, lenient) != before:
                raise RestartRequired("the credential has changed: restarting to use it")
            if pathcheck.exists(recovered_map):
                raise RestartRequired("a forced recovery was ordered: restarting to carry it out")

    def _check_address(self, cluster: ClusterMap) -> None:
        address = cluster.node(self.number).address(self.role)
        if self.address_changes.get(address, address) != self.known_as:
            raise RestartRequired(
                f"the cluster map of epoch {cluster.epoch} assigns the address {address}:"
                " restarting to listen there"
            )

    async def _look_for_address(self, keeper: MapKeeper) -> None:
        """Raise `RestartRequired` if this node's address changed while it was down."""
        with contextlib.suppress(Busy):  # there is no newer map
            await keeper.catch_up(keeper.current.epoch + 1)
        self._check_address(keeper.current)

    def _log_identity(self, cluster: ClusterMap) -> None:
        log.info(
            "node %s (%s) of cluster %s, map epoch %d",
            cluster.node(self.number).name,
            self.role,
            cluster.cluster_id.hex(),
            cluster.epoch,
        )

    async def _serve(
        self,
        env: Env,
        endpoint: RpcEndpoint,
        disk: RealDisk,
        keeper: MapKeeper,
        service: DaemonService,
    ) -> None:
        service.health.exit_reason = read_exit_reason(disk, env.clock)
        service.health.resources = ProcessResources().measure
        if self.misplaced:
            log.warning("%s", self.misplaced)
            service.health.warnings.append(("DISK_MISPLACED", self.misplaced))
        serving = False

        def measure(page: MetricsPage) -> None:
            if serving:
                service.measure(page)
            measure_build(page)
            measure_disk(page, disk.usage(), disk.statistics())
            measure_rpc(page, endpoint.statistics())

        endpoint.add_handler(node_rpc.METRICS.name, metrics_handler(measure, env.clock))
        endpoint.add_handler(node_rpc.LOGGING.name, set_log_level)
        _add_client_handlers(endpoint)
        async with trio.open_nursery() as nursery:
            if self.metrics is not None:  # start it first, so that it reports a slow start-up
                server = MetricsServer(
                    measure, lambda: str(service.health) or service.health.catching_up()
                )
                service.metrics_address = await nursery.start(server.run, *self.metrics)
                log.info("metrics at http://%s/metrics", server.address)
            nursery.start_soon(_notify_systemd, service)
            nursery.start_soon(keeper.poll)
            nursery.start_soon(trim_heap_periodically)
            nursery.start_soon(self._watch_map, keeper)
            data = Path(disk.path())
            nursery.start_soon(self._watch_files, data)
            nursery.start_soon(new_addresses.forget_applied, data, self.address_changes, keeper)
            try:
                bound = await nursery.start(service.run, self.address)
            except BaseException as e:
                # If the daemon cannot listen, a newer map may have given it another address.
                refused = [leaf for leaf in leaves(e) if isinstance(leaf, ConfigError)]
                if any(isinstance(leaf.__cause__, OSError) for leaf in refused):
                    await self._look_for_address(keeper)
                raise
            serving = True
            if self.role == METADATA:
                propose = new_addresses.propose_changes
                nursery.start_soon(propose, endpoint, keeper, self.number, self.address_changes)
            nursery.start_soon(_sample_trends, service, disk, keeper)
            nursery.start_soon(sample_links, service.health.links, keeper, (self.number, self.role))
            freeze_startup_objects()
            log.info("serving %s", bound)
            notify(READY)


def _add_client_handlers(endpoint: RpcEndpoint) -> None:
    """Serve the methods that describe the endpoint's clients."""

    def clients(
        _ctx: RequestContext, _request: tuple[()], _data: memoryview
    ) -> Answer[node_rpc.NodeClientsReply]:
        return node_rpc.NodeClientsReply(clients=endpoint.clients()), b""

    def mounted(
        _ctx: RequestContext, request: node_rpc.NodeMountedRequest, _data: memoryview
    ) -> Answer[node_rpc.NodeMountedReply]:
        return node_rpc.NodeMountedReply(connected=endpoint.has_mounts_of(request.machine)), b""

    endpoint.add_handler(*calls.serve(node_rpc.CLIENTS, clients))
    endpoint.add_handler(*calls.serve(node_rpc.MOUNTED, mounted))


async def _notify_systemd(service: DaemonService) -> None:
    if SOCKET not in os.environ:
        return
    reported = None
    # `watchdog()` is 0 if systemd expects no keep-alive messages.
    pause = min(NOTIFY_INTERVAL, watchdog() / 3 or NOTIFY_INTERVAL)
    while True:
        if reported != (reported := str(service.health) or "serving"):
            notify(ALIVE, status(reported))
        else:
            notify(ALIVE)
        await trio.sleep(round_to_beat(pause))


async def _sample_trends(service: DaemonService, disk: RealDisk, keeper: MapKeeper) -> None:
    while True:
        now = trio.current_time()
        service.health.trends.sample_work(now, keeper.current.epoch, service.backlogs())
        try:
            service.health.trends.sample_disk(now, disk.usage()[1], *disk.sync_time())
        except DfsError as e:  # the store reports a failed disk
            log.debug("cannot sample the disk: %s", e)
        await trio.sleep(round_to_beat(trends.INTERVAL))


async def _recheck_certificates(keeper: MapKeeper, endpoint: RpcEndpoint) -> None:
    """Recheck all certificates after each map change, so that removed nodes are refused."""
    while True:
        await keeper.wait_for(keeper.current.epoch + 1)
        endpoint.review()


def load_map(disk: RealDisk, seed: Path | None, marker: DirectoryMarker) -> ClusterMap:
    """Load the newest of the daemon's own map, the `seed` file and a map from a forced recovery.

    The result is saved as the daemon's own map. Raises `ConfigError` if there is no map, if one
    belongs to another cluster, if two contradict each other, or if this node is not a member.
    """
    data = Path(disk.path())
    own = data / "map"
    places = (own, seed, data / RECOVERED_MAP)
    paths = [path for path in places if path is not None and pathcheck.exists(path)]
    found = [read_map(path) for path in paths]
    if not found:
        raise ConfigError(f"no cluster map: neither {own} nor {seed or 'a file given by --map'}")
    for path, m in zip(paths, found, strict=True):
        if m.cluster_id.hex() != marker.cluster_id:
            raise ConfigError(
                f"the map in {path} belongs to cluster {m.cluster_id.hex()}, but {data} belongs to"
                f" {marker.cluster_id}: use the map of the data directory's cluster"
            )
    newest = max(found, key=lambda m: m.epoch)
    newest_path = paths[found.index(newest)]
    for path, m in zip(paths, found, strict=True):
        if m.epoch == newest.epoch and m != newest:
            raise ConfigError(
                f"{newest_path} and {path} are different maps of epoch {newest.epoch}: "
                "find out which one the other nodes have and remove the other"
            )
    check_not_removed(newest, bytes.fromhex(marker.node_id))
    node = newest.node(marker.number)
    if node.node_id.hex() != marker.node_id:
        raise ConfigError(
            f"{data} was made for node id {marker.node_id}, but in the map node {node.number} "
            f"has id {node.node_id.hex()}: this disk belongs to another incarnation of the node"
        )
    if not node.address(marker.role):
        raise ConfigError(f"node {node.name} has no role {marker.role} in the map")
    if not pathcheck.exists(own) or own.read_bytes() != newest.encode():
        disk.write_atomic("map", newest.encode())
    if disk.exists(RECOVERED_MAP):
        disk.unlink(FORK)  # the operator has chosen this side
        disk.unlink(RECOVERED_MAP)
    return newest


def read_fork_alarm(disk: Disk) -> str:
    """The message that an earlier run saved about a forked map, or ""."""
    if not disk.exists(FORK):
        return ""
    file = disk.open(FORK)
    try:
        return file.pread(file.size(), 0).decode(errors="replace") or "the cluster map is forked"
    finally:
        file.close()


def check_not_removed(cluster: ClusterMap, node_id: bytes) -> None:
    """Raise `ConfigError` if the map bans the node."""
    for number, banned in cluster.removed:
        if banned == node_id:
            raise ConfigError(
                f"node {number} (id {node_id.hex()}) was removed from the cluster permanently, in"
                f" epoch {cluster.epoch} or earlier: its data directory is no longer needed. To"
                " use the machine again, format an empty directory and add it as a new node"
            )


def find_credential(data: Path) -> Credential | None:
    """Load the daemon's credential, and export its path for the job processes."""
    credential = Credential.beside(data / MARKER)
    if credential is not None and credential.path is not None:
        os.environ[CREDENTIAL] = str(credential.path.absolute())
    return credential


def _signature(credential: Path, lenient: Path) -> tuple[int, bool]:
    """The credential's mtime (0 if it is absent), and whether plain connections are accepted."""
    return credential.stat().st_mtime_ns if pathcheck.exists(credential) else 0, pathcheck.exists(
        lenient
    )


def check_address(address: str, *, insecure: bool) -> None:
    """Refuse an address that other machines can reach, unless `insecure` allows it."""
    if not is_address(address):
        raise ConfigError(
            f"{address!r} is not a valid address: write tcp://HOST:PORT or unix:///PATH"
        )
    if not insecure and not is_local(address):
        raise ConfigError(
            f"refusing to listen on {address}: without credentials, any client that can connect"
            " can read and write all data. Join with an invitation (`dfs cluster invite`), use a"
            " loopback address, or pass --insecure-listen-any on a trusted network"
        )


def choose_trust(args: argparse.Namespace, credential: Credential | None = None) -> LocalTrust:
    """Which users of this machine the daemon trusts; its worker processes then do the same.

    By default it trusts all of them only if it admits every other machine as well.  A daemon that
    requires credentials must not: a proxy on loopback would let in clients that have none.
    """
    users = args.local_users
    if users is None:
        open_to_all = args.insecure_listen_any and (credential is None or credential.lenient)
        users = os.environ.get(VARIABLE) or (EVERYBODY if open_to_all else "")
    owner = args.data.stat().st_uid  # this user can change the data anyway
    os.environ[VARIABLE] = f"{users},{owner}"
    return LocalTrust.of_environment()
