"""Reads volumes from their most advanced replicas, without opening a session at a leader."""

from typing import NamedTuple

from dfs.client.connect import Cluster
from dfs.client.session.view.fixed import FixedSession
from dfs.monitor.observation import ClusterObservation
from dfs.rpc import calls
from dfs.volume.trees.node import Missing
from dfs.wire.methods import volume_rpc

TIMEOUT = 8.0  # seconds for one request


class ReplicaPosition(NamedTuple):
    """A replica of a volume's journal. The best one to read from is the greatest."""

    has_rpcs: bool  # false for a daemon of an older release
    is_leader: bool
    seq: int
    node: str
    address: str


def best_replicas(seen: ClusterObservation) -> dict[bytes, ReplicaPosition]:
    """Choose a replica for each volume: its leader, or else the one with the most entries.

    A deposed leader may not know it yet, so the most advanced replica says which node leads.
    """
    working = seen.availability().working
    daemons = [d for d in seen.daemons() if (d.number, d.role) in working]
    newest: dict[bytes, tuple[int, bool, int]] = {}
    for daemon in daemons:
        for volume, seq, leader in daemon.status.get("volumes", ()):
            reported = seq, leader == daemon.number, leader
            newest[volume] = max(reported, newest.get(volume, reported))
    best: dict[bytes, ReplicaPosition] = {}
    for daemon in daemons:
        address = seen.map.node(daemon.number).metadata_addr
        current = "problems" in daemon.status
        for volume, seq, _ in daemon.status.get("volumes", ()):
            leads = newest[volume][2] == daemon.number
            position = ReplicaPosition(current, leads, seq, daemon.node, address)
            best[volume] = max(position, best.get(volume, position))
    return best


async def peek(
    cluster: Cluster, volume: bytes, replica: ReplicaPosition, known: FixedSession | None = None
) -> FixedSession:
    """Return a view of the volume that is at least as new as `replica`, by advancing `known`.

    The view can be scanned, but lacks the salt for looking up file names. Raises `DfsError`.
    """
    session = known or FixedSession(cluster, volume, {"salt": b""}, b"", 0, deadline=TIMEOUT)
    view = session.view
    wanted = replica.seq
    while view.seq < wanted:
        request = volume_rpc.PeekRequest(volume, have=view.seq)
        reply, _ = await calls.call(
            cluster.rpc, replica.address, volume_rpc.PEEK, request, timeout=TIMEOUT
        )
        wanted = min(wanted, reply.seq)
        if reply.covered >= view.seq:
            view.reset(reply.root, reply.covered)
        else:  # The tree of an earlier checkpoint may have been collected.
            view.rebase(reply.root, reply.covered)
        for seq, entry in reply.entries:
            while view.seq < seq:
                try:
                    view.apply_entry(seq, entry)
                except Missing as e:
                    await session.fetch(e.hashes)
    return session
