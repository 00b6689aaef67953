"""Checks, plans and requests the forced recovery of a cluster that has lost its majority.

This module writes only one file, the recovered map, into the data directory of a surviving metadata
node. That node's daemon does the rest (`metadata/maps/recovery.py`), at once or at its next start.

The *survivors* are the nodes that the operator names to stay. Of the nodes in `chunks_of`, only the
chunkserver stays. The recovered map excludes all other daemons permanently.
"""

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import trio

from dfs.admin.local import ClusterDir
from dfs.admin.nodes import PING_TIMEOUT, endpoint, ping
from dfs.base.hashing import PARTITIONS
from dfs.base.ids import SYSTEM_VOLUME
from dfs.cluster.changes.recovery import has_quorum, holders, recovered
from dfs.cluster.eras import era_of
from dfs.cluster.erasure.stripe_safety import unreadable
from dfs.cluster.map import CHUNK, METADATA, ROLES, ClusterMap, ClusterNode
from dfs.daemon.datadir import PROGRAMS, RECOVERED_MAP, read_map, read_marker
from dfs.daemon.lifecycle import check_not_removed
from dfs.disk.sharedfile import replace_file
from dfs.env import Rpc
from dfs.errors import ConfigError, DeadlineExceeded, DfsError, Unreachable, WrongCluster
from dfs.metadata.journal.survey import JournalEnd, survey
from dfs.rpc import calls
from dfs.system.durable import sync_directory
from dfs.system.vfs import pathcheck
from dfs.wire.methods import map_rpc, node_rpc

LOST_TIMEOUT = 5.0  # seconds of silence after which a daemon counts as lost
_POLL = 0.1  # seconds

Daemon = tuple[int, str]  # node number, role


@dataclass(frozen=True, slots=True)
class RecoveryPlan:
    """What a forced recovery would do."""

    data: Path  # the metadata directory that gets the map
    node: ClusterNode  # whose directory that is
    running: bool  # whether its daemon answers
    before: ClusterMap
    after: ClusterMap  # equal to `before` if this recovery has been ordered already
    journals: dict[bytes, JournalEnd]  # what the node has

    def excluded(self) -> list[str]:
        """Return the names of the daemons that can never rejoin."""
        kept = _daemons(self.after)
        return [_name(self.before, daemon) for daemon in sorted(_daemons(self.before) - kept)]

    def partitions_lost(self, role: str) -> int:
        """How many partitions of a role no survivor holds."""
        kept = {number for number, its_role in _daemons(self.after) if its_role == role}
        return sum(not holders(self.before, role, p, kept) for p in range(PARTITIONS))

    def stripes_lost(self) -> dict[str, int]:
        """Per erasure coding scheme, the partitions of which too few fragments surely survive."""
        kept = {number for number, role in _daemons(self.after) if role == CHUNK}
        return {str(x.scheme): unreadable(x, kept, filling=kept) for x in self.before.stripes}


async def plan(data: Path, names: Sequence[str], chunks_of: Sequence[str] = ()) -> RecoveryPlan:
    """Check a recovery with the survivors `names`, one of which owns the directory `data`.

    Changes nothing.  Raises `ConfigError` if the recovery is not needed or not safe.
    """
    marker = read_marker(data, METADATA)
    places = (data / "map", data / RECOVERED_MAP)
    maps = [read_map(path) for path in places if pathcheck.exists(path)]
    if not maps:
        raise ConfigError(f"{data} has no cluster map: this node has never run, and holds no data")
    known = max(maps, key=lambda m: m.epoch)
    async with endpoint(known, ClusterDir(data)) as rpc:
        answering = await _answering(rpc, known)
        before = await _newest(rpc, known, answering)
        if before != known:
            answering = await _answering(rpc, before)
    check_not_removed(before, bytes.fromhex(marker.node_id))
    node = before.node(marker.number)
    if node.name not in names:
        raise ConfigError(f"{data} belongs to {node.name}, which is not among the named survivors")
    after = recovered(before, node.number, _numbers(before, names), _numbers(before, chunks_of))
    running = (node.number, METADATA) in answering
    # The era counts forced recoveries. If one has already left exactly these daemons, the command
    # is being repeated.
    if era_of(before.epoch) and _daemons(after) == _daemons(before):
        return RecoveryPlan(data, node, running, before, before, {})
    _check_survivors(before, after, node, answering)
    journals = await trio.to_thread.run_sync(survey, data)
    if SYSTEM_VOLUME not in journals and not any(
        role == METADATA and number != node.number for number, role in _daemons(after)
    ):
        raise ConfigError(f"{data} does not hold the list of volumes: recover from another node")
    return RecoveryPlan(data, node, running, before, after, journals)


def _check_survivors(
    before: ClusterMap, after: ClusterMap, local: ClusterNode, answering: set[Daemon]
) -> None:
    kept = _daemons(after)
    if has_quorum(before, {number for number, role in kept | answering if role == METADATA}):
        names = ", ".join(before.name_of(n) for n, r in sorted(kept | answering) if r == METADATA)
        raise ConfigError(
            f"the cluster has not lost its majority: {names} can go on without a forced recovery."
            " Start them, and replace each lost node with `dfs cluster node replace`"
        )
    if alive := sorted(answering - kept):
        names = ", ".join(_name(before, daemon) for daemon in alive)
        raise ConfigError(
            f"{names} still answer{'s' * (len(alive) == 1)} and would be excluded permanently: "
            "name each such node as a survivor (with --chunks-of if only its chunkserver is "
            "intact), or stop its daemons"
        )
    down = [d for d in sorted(kept - answering) if d[1] == METADATA and d[0] != local.number]
    if down:
        names = ", ".join(_name(before, daemon) for daemon in down)
        raise ConfigError(
            f"no answer from {names}: start the other survivors first, since one of them may have"
            " a newer cluster map"
        )


async def request_recovery(found: RecoveryPlan, timeout: float) -> None:
    """Give the node the recovered map; if its daemon runs, wait until it has restarted with it.

    Raises `DfsError` after `timeout` seconds; the recovery then goes on by itself.
    """
    if found.after != found.before:
        await trio.to_thread.run_sync(_write_map, found.data, found.after)
    if not found.running:
        return
    async with endpoint(found.after, ClusterDir(found.data)) as rpc:
        with trio.move_on_after(timeout):
            while True:
                with contextlib.suppress(Unreachable, DeadlineExceeded):  # it is restarting
                    address = found.node.metadata_addr
                    reply, _ = await calls.call(
                        rpc, address, node_rpc.PING, (), timeout=PING_TIMEOUT
                    )
                    if reply.map_epoch >= found.after.epoch:
                        return
                await trio.sleep(_POLL)
    raise DfsError(
        f"the recovery was requested, but the metadata daemon of {found.node.name} has not begun "
        f"it within {timeout:g} s: restart the daemon with this version of dfs, and read its log"
    )


def _write_map(data: Path, cluster: ClusterMap) -> None:
    # The daemon may run as another user, and must be able to read the file once it appears.
    staged = data / f"{RECOVERED_MAP}.tmp"
    owner = data.stat()
    staged.touch()
    if os.geteuid() == 0:
        os.chown(staged, owner.st_uid, owner.st_gid)
    replace_file(staged, cluster.encode())
    staged.replace(data / RECOVERED_MAP)
    sync_directory(data)


async def _answering(rpc: Rpc, cluster: ClusterMap) -> set[Daemon]:
    found: set[Daemon] = set()

    async def ask(number: int, role: str) -> None:
        try:
            await ping(rpc, cluster.node(number), role, timeout=LOST_TIMEOUT)
        except Unreachable, DeadlineExceeded, WrongCluster:
            return
        except DfsError as e:
            raise ConfigError(
                f"cannot tell whether {_name(cluster, (number, role))} is alive: {e}"
            ) from e
        found.add((number, role))

    async with trio.open_nursery() as nursery:
        for daemon in _daemons(cluster):
            nursery.start_soon(ask, *daemon)
    return found


async def _newest(rpc: Rpc, known: ClusterMap, answering: set[Daemon]) -> ClusterMap:
    maps = [known]
    for number, role in sorted(answering):
        address = known.address(role, number)
        reply, _ = await calls.call(
            rpc, address, map_rpc.GET, map_rpc.MapGetRequest(), timeout=LOST_TIMEOUT
        )
        maps.append(ClusterMap.decode(reply.map))
    return max(maps, key=lambda m: m.epoch)


def _daemons(cluster: ClusterMap) -> set[Daemon]:
    return {(node.number, role) for node in cluster.nodes for role in ROLES if node.address(role)}


def _name(cluster: ClusterMap, daemon: Daemon) -> str:
    return f"{cluster.name_of(daemon[0])} {PROGRAMS[daemon[1]]}"


def _numbers(cluster: ClusterMap, names: Sequence[str]) -> list[int]:
    numbers = {node.name: node.number for node in cluster.nodes}
    if unknown := [name for name in names if name not in numbers]:
        raise ConfigError(
            f"the cluster has no node {', '.join(unknown)}; its nodes are {', '.join(numbers)}"
        )
    return [numbers[name] for name in names]
