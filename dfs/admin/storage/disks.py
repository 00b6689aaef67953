"""`dfs node disk`: adds, replaces and removes the disks of this machine.

The commands keep no record of their progress. Each compares the cluster map, the links to the disks
and their marker files with its goal, and does what is missing, so it can be run again after an
interruption. They neither apply nor discard the changes that `dfs cluster node` has staged.

A new disk first enters the map marked out, so it holds no data. If the command ends there, the next
`add` uses that member, because it prefers members without a link, such as the disks of a node list.
The command then creates the link and the unit's drop-in, after which a repetition finds the member
by its path. Finally it formats the disk, stores its credential, starts it and marks it in. Once the
disk runs, the cluster would also mark it in by itself.

Each disk has its own chunkserver, which is a *member* of the map with the name NODE-diskN
(`dfs.cluster.disks`). A `sibling` is an existing member of the same node, from which a new disk
takes its host, rack and zone. Declaring a disk *lost* replaces its address with a placeholder
(`is_nowhere`), after which its removal no longer waits for it.
"""

import contextlib
import errno
import itertools
import logging
import secrets
import socket
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from dfs.admin.access import node_credentials
from dfs.admin.access.invitations import accept, invite
from dfs.admin.local import ClusterDir, check_name, locked
from dfs.admin.membership.changes import report_lost_chunks
from dfs.admin.membership.members import change_blockers, describe_transition, membership
from dfs.admin.membership.move_room import lack_of_room
from dfs.admin.nodes import statuses
from dfs.admin.processes import LOCK_TIMEOUT
from dfs.admin.storage.disk_hosts import DirectoryHost, DiskHost, SystemdHost, host_of
from dfs.admin.storage.disk_paths import CHUNKS, check_contents, member_at
from dfs.admin.storage.disk_sizes import running_sizes, size_of, weight_for
from dfs.admin.storage.salvage import supplies_last_copy
from dfs.auth.credentials import FILE as CREDENTIAL
from dfs.base.formatting import count
from dfs.client.connect import Cluster
from dfs.client.membership import Membership
from dfs.cluster.address import is_local, is_nowhere
from dfs.cluster.changes.amendments import ChangeMustWait
from dfs.cluster.changes.edits import (
    Edit,
    NewNode,
    Remove,
    SetWeight,
    Undrain,
    apply_edits,
    declare_lost,
    replacement_weights,
)
from dfs.cluster.disks import disk_name, disks_of, misplacement, owner_of, position_of, size_warning
from dfs.cluster.map import CHUNK, ROLES, ClusterMap, ClusterNode
from dfs.cluster.sizing import differs, weight_by_size
from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError, StaleEpoch
from dfs.system import inputs
from dfs.system.vfs import pathcheck
from dfs.system.vfs.mountinfo import canonical
from dfs.wire.reports.node_status import NodeStatus

log = logging.getLogger(__name__)

SALVAGE_TIMEOUT = 20.0  # seconds without progress until `remove --lost` gives a failed disk up
_POLL = 0.5  # seconds


class AttachedDisk(NamedTuple):
    """A disk whose chunkserver runs."""

    name: str
    path: str
    address: str
    weight: float


@contextlib.asynccontextmanager
async def local_disks(
    file: Path, timeout: float, progress: Callable[[str], None]
) -> AsyncIterator[LocalDisks]:
    """Connect to change this machine's disks. `timeout` limits each step that needs a quorum."""
    host = host_of(file)
    async with membership(file, timeout) as (cluster, members):
        yield LocalDisks(host, cluster, members, progress)


async def attach_before_join(
    name: str, path: Path, directory: Path | None, *, allow_directory: bool
) -> None:
    """Let a member that is about to join keep its chunks at `path`. Raises `ConfigError`."""
    host = SystemdHost() if directory is None else DirectoryHost(ClusterDir(directory))
    path = canonical(path)
    present = host.paths().get(check_name(name))
    await host.check([path], mounted=not allow_directory)
    if present is None:
        check_contents(path)
    elif present != path:
        raise ConfigError(
            f"{name} already keeps its chunks in {present}: use `dfs node disk replace`"
        )
    host.base.mkdir(parents=True, exist_ok=True)
    await host.attach(name, path)


def release_credential(file: Path, name: str) -> None:
    """If this machine's clients use the credential of a disk, give them another member's.

    That is so on a machine without a metadata node. The removal of the disk bans its credential.
    """
    host = host_of(file)
    own = host.directory.path / CREDENTIAL
    local = {node.name: node for node in host.directory.load_map().nodes if host.has(node.name)}
    disk = local.pop(name, None)
    if disk is None or disk.metadata_addr or not pathcheck.exists(own):
        return
    pem = inputs.read_file(own, inputs.PEM_FILE)
    subject = node_credentials.subject_of(node_credentials.NodeCredentials(pem, b""))
    if subject.name != disk.node_id.hex():
        return
    other = next(filter(None, (node_credentials.read(host.base / x) for x in local)), None)
    if other is None:
        raise ConfigError(
            f"{name} is the last member on this machine: remove it from another machine, with "
            f"`dfs cluster node remove {name}`"
        )
    replace_file(own, other.credential, secret=True)
    log.info(f"replaced {own}, which belonged to {name}: restart the mounts of this machine")


class LocalDisks:
    """The operations on the disks of this machine. All raise `DfsError`."""

    def __init__(
        self, host: DiskHost, cluster: Cluster, members: Membership, progress: Callable[[str], None]
    ) -> None:
        """`progress` receives a description of what an operation is waiting for."""
        self._host = host
        self._cluster = cluster
        self._members = members
        self._progress = progress
        self._obstacle = ""  # the last one that was logged

    async def add(
        self, node: str, paths: Sequence[Path], *, weight: float | None, allow_directory: bool
    ) -> list[AttachedDisk]:
        """Make each path a disk of the node. The default weight follows from the disk's size."""
        paths = [canonical(path) for path in paths]
        with self._locked():
            newest = await self._members.newest()
            sibling = self._member_of(newest, node)
            await self._check_places(newest)
            await self._check(sibling, paths, allow_directory)
            attached = self._host.paths()
            known = {attached[x.name]: x for x in newest.nodes if x.name in attached}
            for path in paths:
                if path in known and owner_of(known[path]) != node:
                    raise ConfigError(f"{path} is already the disk of {known[path].name}")
                check_contents(path, known.get(path), newest.nodes)
            # These come from the cluster's initial node list, or from an interrupted command.
            vacant = (x for x in disks_of(newest.nodes, node) if x.name not in attached)
            added = []
            for path in paths:
                member = known.get(path) or next(vacant, None)
                if member is None:
                    member = await self._admit(sibling, weight or await self._weight_for(path))
                added.append(await self._serve(member, path))
        await self._mark_in([disk.name for disk in added])
        if warning := size_warning(self._cluster.get_map().nodes):
            log.warning(warning)
        return added

    async def replace(
        self, name: str, path: Path | None, *, allow_directory: bool, weight: float | None = None
    ) -> AttachedDisk:
        """Restart a chunkserver on a new disk, by default at the old path.

        It stays the same member. Its weight follows from its size, unless `weight` is given. With
        the same weight it has the same partitions, so no other data moves.
        """
        with self._locked():
            newest = await self._members.newest()
            member = self._disk(newest, name)
            await self._check_places(newest)
            old = canonical(self._host.base / name / CHUNKS)
            path = old if path is None else canonical(path)
            for other, used in self._host.paths().items():
                if used == path and other != name:
                    raise ConfigError(f"{path} is already the disk of {other}")
            await self._check(member, [path], allow_directory)
            has_data = check_contents(path, member, newest.nodes)
            status = (await self._statuses()).get(member.number)
            if _has_failed(status):
                await self._host.stop(name)
            elif path != old:
                raise ConfigError(
                    f"{name} still works, and replacing it would discard its replicas: add the new "
                    f"disk and run `dfs node disk remove {name}`, or stop its chunkserver first"
                )
            disk = await self._serve(member, path)
        await self._mark_in([name])
        if weight or not has_data:
            disk = disk._replace(weight=await self._reweigh(member, weight))
        if has_data:
            log.info(f"{path} already belongs to {name}, so its data was kept")
        else:
            log.info(
                "keep the old disk until `dfs fsck --lost` finds nothing, because it may have the "
                "only replica of some data"
            )
        return disk

    async def remove(self, name: str, *, lost: bool) -> Path:
        """Move the data off a disk, remove it from the cluster, and return its path.

        Unless the disk is `lost`, its chunkserver must run.
        """
        newest = await self._members.newest()
        await self._check_places(newest)
        # An interrupted command may have removed the disk from the map, but not from this machine.
        left_over = position_of(check_name(name)) and self._host.has(name)
        if _named(newest, name) or not left_over:
            member = self._disk(newest, name)
            if member.metadata_addr:
                raise ConfigError(
                    f"{name} also runs a metadata daemon: empty its chunkserver with `dfs cluster "
                    f"node weight --role chunk {name} 0`, or use `dfs cluster node remove {name}`"
                )
            await self._begin_removal(member.number, lost)
            if lost:
                await self._abandon_if_failed(member)
            newest = await self._await_removal(member)
            await report_lost_chunks(self._cluster, newest)
        path = canonical(self._host.base / name / CHUNKS)
        with self._locked():
            self._host.directory.adopt(newest)
            await self._host.detach(name)
        return path

    def _locked(self) -> contextlib.AbstractContextManager[None]:
        return locked(self._host.directory.path, LOCK_TIMEOUT, "command that manages daemons")

    def _member_of(self, newest: ClusterMap, node: str) -> ClusterNode:
        """Return the local node of this name, or one of its disks if it has only disks."""
        local = [member for member in newest.nodes if self._host.has(member.name)]
        for member in local:
            if owner_of(member) == node:
                return member
        names = ", ".join(sorted(set(map(owner_of, local)))) or "none"
        raise ConfigError(
            f"there is no node {node} on this machine (its nodes: {names}): run the command on the "
            "machine of that node, after `dfs node join`"
        )

    def _disk(self, newest: ClusterMap, name: str) -> ClusterNode:
        hosts = {member.host for member in newest.nodes if self._host.has(member.name)}
        local = {x.name: x for x in newest.nodes if x.chunk_addr and x.host in hosts}
        if name not in local:
            raise ConfigError(
                f"there is no disk {name} on this machine; its disks: {', '.join(local) or 'none'}"
            )
        return local[name]

    async def _check_places(self, newest: ClusterMap) -> None:
        """Refuse to work with swapped disks, because a name would select the wrong one."""
        problems = [
            f"{problem} ({path})"
            for name, path in sorted(self._host.paths().items())
            if (problem := misplacement(await member_at(path, newest.nodes), name))
        ]
        if problems:
            raise ConfigError(
                f"{'; '.join(problems)}: stop these chunkservers, and mount each disk at its own "
                "path"
            )

    async def _check(
        self, member: ClusterNode, paths: Sequence[Path], allow_directory: bool
    ) -> None:
        # A trial cluster, which runs from a directory at local addresses, needs no real disks.
        trial = is_local(member.chunk_addr or member.metadata_addr)
        trial = trial and isinstance(self._host, DirectoryHost)
        await self._host.check(paths, mounted=not (trial or allow_directory))

    async def _statuses(self) -> dict[int, NodeStatus]:
        """The status of each chunkserver that answers, by its number."""
        answers = await statuses(self._cluster.rpc, self._cluster.get_map())
        return {n: x for (n, role), x in answers.items() if role == CHUNK and isinstance(x, dict)}

    async def _weight_for(self, path: Path) -> float:
        newest = self._cluster.get_map()
        weight = await weight_for(self._cluster.rpc, newest, size_of(path))
        return weight or replacement_weights(newest, "")[1]  # the mean chunk weight

    async def _reweigh(self, member: ClusterNode, weight: float | None) -> float:
        """Give a running disk this weight, or that of its size, and return its weight."""
        if weight is None:
            newest = self._cluster.get_map()
            sizes = await running_sizes(self._cluster.rpc, newest)
            weight = weight_by_size(newest.nodes, sizes, sizes.pop(member.number, 0))
            if not (weight and member.chunk_weight and differs(weight, member.chunk_weight)):
                return member.chunk_weight
        while (newest := await self._members.newest()).node(member.number).chunk_weight != weight:
            async with self._attempt():
                await self._members.change(newest, [SetWeight(member.name, CHUNK, weight)])
        return weight

    async def _admit(self, sibling: ClusterNode, weight: float) -> ClusterNode:
        """Add a member that is out, so that it receives no data before it runs."""
        while True:
            newest = await self._members.newest()
            names = (disk_name(owner_of(sibling), i) for i in itertools.count(1))
            name = next(x for x in names if not _named(newest, x) and not self._host.has(x))
            new = NewNode(
                node_id=secrets.token_bytes(16),
                name=name,
                zone=sibling.zone,
                rack=sibling.rack,
                host=sibling.host,
                metadata_addr="",
                chunk_addr=_free_address(newest, sibling),
                chunk_weight=weight,
            )
            async with self._attempt():
                admitted = await self._members.admit(newest, new, f"add {name}")
                return admitted.node(newest.number_for_new())

    async def _serve(self, member: ClusterNode, path: Path) -> AttachedDisk:
        newest = await self._members.newest()
        if not check_contents(path, member):
            await self._host.stop(member.name)  # it may still run on a disk that was unmounted
        self._host.directory.adopt(newest)
        await self._host.attach(member.name, path)
        credentials = None
        if not pathcheck.exists(path / CREDENTIAL) and (
            invitation := await invite(self._cluster, member)
        ):
            credentials = await accept(invitation)
        await self._host.start(newest, member, credentials)
        return AttachedDisk(member.name, str(path), member.chunk_addr, member.chunk_weight)

    async def _mark_in(self, names: Sequence[str]) -> None:
        """Give running disks their share now. The cluster would do that after a while."""
        while True:
            newest = await self._members.newest()
            out = [name for name in map(newest.name_of, newest.out(CHUNK)) if name in names]
            if not out:
                return
            with contextlib.suppress(StaleEpoch):  # another change came first
                try:
                    await self._members.change(newest, [Undrain(name) for name in out])
                except ChangeMustWait:
                    log.info(f"data moves to {', '.join(out)} after the change that is under way")
                return

    @contextlib.asynccontextmanager
    async def _attempt(self) -> AsyncIterator[None]:
        """End the block without an error if its change of the map should be tried again."""
        try:
            yield
        except StaleEpoch:
            log.debug("another change of the cluster came first")
        except ChangeMustWait as e:
            if str(e) != self._obstacle:
                self._obstacle = str(e)
                log.info(f"waiting, because {e}")
            await trio.sleep(_POLL)

    async def _begin_removal(self, number: int, lost: bool) -> None:
        """Start to remove a disk, unless an earlier command has done so."""
        # `host_of` returns None once the disk is no longer a member.
        while (newest := await self._members.newest()).host_of(number) is not None:
            member = newest.node(number)
            edits = list[Edit]()
            if lost and not is_nowhere(member.chunk_addr) and number not in await self._statuses():
                edits.append(declare_lost(member, [CHUNK]))
            async with self._attempt():
                if number not in newest.leaving:
                    await self._check_removal(newest, member.name, lost)
                    edits.append(Remove(member.name))
                if edits:
                    await self._members.change(newest, edits)
                return

    async def _abandon_if_failed(self, member: ClusterNode) -> None:
        """Declare a failed disk lost once the other servers get nothing more from it.

        Its chunkserver may still answer and serve some reads, but cannot complete a hand-over.
        A lack of progress alone proves nothing, because the receivers may be full, slow or down.
        """
        last_waiting = -1  # no count yet, so the first one starts the timer
        stalled_since = 0.0
        while member.number in (newest := await self._members.newest()).leaving:
            if is_nowhere(newest.address(CHUNK, member.number)):
                return
            answers = await self._statuses()
            failed = _has_failed(answers.pop(member.number, None))
            waiting = sum(status.get("to_move", 0) for status in answers.values())
            if waiting != last_waiting or not failed:
                last_waiting = waiting
                stalled_since = trio.current_time()
            elif trio.current_time() - stalled_since >= SALVAGE_TIMEOUT:
                sound = [number for number, status in answers.items() if not _has_failed(status)]
                if await supplies_last_copy(self._cluster.rpc, newest, member.number, sound):
                    log.info(
                        f"{member.name} can still supply data that no working disk has: run `dfs "
                        "health` to see why it is not copied, or stop its chunkserver to discard it"
                    )
                    stalled_since = trio.current_time()
                    continue
                log.info(f"{member.name} has failed and supplies no more data, so it is given up")
                async with self._attempt():
                    await self._members.change(newest, [declare_lost(member, [CHUNK])])
            self._progress(f"copying what {member.name} can still supply")
            await trio.sleep(2 * _POLL)

    async def _check_removal(self, newest: ClusterMap, name: str, lost: bool) -> None:
        """Refuse what `dfs cluster plan` would warn of, because no operator reviews this change."""
        answers = await self._statuses()
        if not lost and name not in map(newest.name_of, answers):
            raise ConfigError(
                f"{name} is down, so data that has no other replica cannot be moved off it, and a "
                "removed disk can never rejoin: start its chunkserver, or pass --lost if the disk "
                "cannot be read any more"
            )
        hosts = apply_edits(newest, [Remove(name)]).count_hosts(CHUNK)
        if hosts < min(newest.n, newest.count_hosts(CHUNK)):
            raise ConfigError(
                f"without {name}, {newest.n} replicas would be on only {count(hosts, 'machine')}"
                ": add another disk first"
            )
        if problem := await lack_of_room(self._cluster.rpc, newest, [Remove(name)]):
            raise ConfigError(f"without {name}, {problem}: add another disk first")

    async def _await_removal(self, member: ClusterNode) -> ClusterMap:
        """Return the first map without the member."""
        announced = False
        while (newest := await self._members.newest()).host_of(member.number) is not None:
            if member.number not in newest.leaving:
                raise ConfigError(f"the removal of {member.name} was cancelled, so it stays in use")
            change = describe_transition(newest)
            if not announced:
                log.info(f"waiting for a change ({change}); you can interrupt and repeat this")
                announced = True
            self._progress("; ".join([change, *(await change_blockers(self._cluster))[:1]]))
            await trio.sleep(_POLL)
        return newest


def _has_failed(status: NodeStatus | None) -> bool:
    """Whether a chunkserver reports a failed disk, or has not answered (None)."""
    return status is None or "DISK_FAILED" in dict(status.get("problems", ()))


def _named(cluster: ClusterMap, name: str) -> bool:
    return any(member.name == name for member in cluster.nodes)


def _free_address(cluster: ClusterMap, sibling: ClusterNode) -> str:
    """Return the first unused port above that of a member, at the same network address."""
    at, _, first = (sibling.chunk_addr or sibling.metadata_addr).rpartition(":")
    if not at.startswith("tcp://"):
        raise ConfigError(
            f"{sibling.name} has no TCP address: add a chunkserver with `dfs cluster node add`"
        )
    taken = {member.address(role) for member in cluster.nodes for role in ROLES}
    host = at.removeprefix("tcp://").strip("[]")
    for port in range(int(first) + 1, 65536):
        if f"{at}:{port}" in taken:
            continue
        try:
            family, *_, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            socket.create_server(address, family=family).close()
        except OSError as e:
            if e.errno != errno.EADDRINUSE:
                raise ConfigError(f"a new disk cannot listen at {host}: {e.strerror}") from e
        else:
            return f"{at}:{port}"
    raise ConfigError(f"{host} has no free port above {first} for a new disk")
