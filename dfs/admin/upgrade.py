"""`dfs cluster upgrade`: shows how far an upgrade has come, and takes its last step."""

from dataclasses import dataclass, field

import trio

from dfs.admin.kv_format import upgrade_format
from dfs.admin.status import Answers, ask_daemons, release_of
from dfs.client.cluster.format_check import accepts_format_6
from dfs.client.connect import Cluster
from dfs.client.opening import list_volumes
from dfs.client.registry import VolumeInfo
from dfs.client.volumes.links import VolumeLinks
from dfs.cluster.formats import NEWEST
from dfs.cluster.map import ClusterMap
from dfs.daemon.client_releases import ConnectedProgram, connected_programs, describe_programs
from dfs.daemon.datadir import PROGRAMS
from dfs.errors import DfsError, VolumeNotFound
from dfs.geo.peer_connection import connect_to_peer
from dfs.geo.settings import load_credential
from dfs.version import VERSION, is_earlier

CLIENT_NAME = "dfs cluster upgrade"
TIMEOUT = 10.0  # seconds for the list of volumes, and for each peer
PARALLEL = 16  # peers that are asked at once


@dataclass(frozen=True, slots=True)
class DaemonRelease:
    """A daemon of the cluster map."""

    node: str
    program: str
    release: str | None  # None if it does not answer

    def __str__(self) -> str:
        return f"{self.node} ({self.program})"


@dataclass(slots=True)
class PeerRelease:
    """The cluster of one mirror, source or site of a volume."""

    volume: str
    name: str
    release: str | None = None  # of its oldest daemon that answers
    has_newest_format: bool | None = None
    error: str = ""

    @property
    def is_behind(self) -> bool:
        """Whether that cluster is known to have an upgrade left."""
        is_older = self.release is not None and is_earlier(self.release, VERSION)
        return is_older or self.has_newest_format is False


@dataclass(slots=True)
class UpgradeProgress:
    """The releases in a cluster, which are compared with that of this program."""

    format: int | None  # the cluster's level; None if no node of release 0.7 or later answers
    daemons: list[DaemonRelease]
    clients: list[ConnectedProgram]
    peers: list[PeerRelease] = field(default_factory=list)
    unknown: list[str] = field(default_factory=list)  # why clients or peers may be missing

    def daemon_step(self) -> str:
        """What the operator must do before all daemons run this release, or ""."""
        running = {daemon: daemon.release for daemon in self.daemons if daemon.release is not None}
        if newer := [release for release in running.values() if is_earlier(VERSION, release)]:
            return f"install dfs {newer[0]} on this machine, and repeat the command"
        if down := [str(daemon) for daemon in self.daemons if daemon not in running]:
            return f"start {', '.join(down)}, or remove the nodes that are lost"
        older = [daemon for daemon, release in running.items() if is_earlier(release, VERSION)]
        older.sort(key=lambda daemon: daemon.program != "metadata")
        if older:
            return f"restart with dfs {VERSION}, one at a time: {', '.join(map(str, older))}"
        return ""

    def may_switch(self, *, force: bool) -> bool:
        """Whether the switch of the format is due. The nodes check the clients again."""
        breaks_a_client = any(client.needs_older_format for client in self.clients)
        return self.format != NEWEST and not self.daemon_step() and (force or not breaks_a_client)

    def next_step(self) -> str:
        """What the operator must do in this cluster, or "" if its upgrade is finished."""
        if step := self.daemon_step():
            return step
        if self.may_switch(force=False):
            return "switch the format with `dfs cluster upgrade`, which rules out a downgrade"
        if older := [client for client in self.clients if is_earlier(client.release, VERSION)]:
            older.sort(key=lambda client: not client.needs_older_format)
            return f"upgrade or stop these clients: {describe_programs(older)}"
        return ""


async def finish_upgrade(
    cluster: Cluster, *, force: bool = False, dry_run: bool = False
) -> UpgradeProgress:
    """Survey the cluster and its peers, and switch the format if that is due.

    `force` also switches if connected programs could no longer open volumes. Raises `Forbidden`
    for a restricted user, and the errors of `upgrade_format`.
    """
    cluster_map, answers, _ = await ask_daemons(cluster)
    statuses = [answer for answer in answers.values() if isinstance(answer, dict)]
    levels = [status["format"] for status in statuses if "format" in status]
    clients, unknown = await connected_programs(cluster.rpc, cluster_map)
    progress = UpgradeProgress(
        format=min(levels, default=None),
        daemons=_daemons(cluster_map, answers),
        clients=[client for client in clients if not client.name.startswith(CLIENT_NAME)],
        unknown=unknown,
    )
    if progress.may_switch(force=force) and not dry_run:
        progress.format = await upgrade_format(cluster, force=force)
    await _survey_peers(cluster, progress)
    return progress


def _daemons(cluster_map: ClusterMap, answers: Answers) -> list[DaemonRelease]:
    return [
        DaemonRelease(
            node=cluster_map.name_of(number),
            program=PROGRAMS[role],
            release=release_of(answer) if isinstance(answer, dict) else None,
        )
        for (number, role), answer in sorted(answers.items())
    ]


async def _survey_peers(cluster: Cluster, progress: UpgradeProgress) -> None:
    limit = trio.Semaphore(PARALLEL)

    async def ask(info: VolumeInfo, peer: PeerRelease) -> None:
        try:
            async with limit:
                with trio.fail_after(TIMEOUT):
                    await _ask_peer(await load_credential(cluster, info.volume_id, peer.name), peer)
        except (DfsError, trio.TooSlowError) as e:
            peer.error = str(e) or f"no answer within {TIMEOUT:g} s"

    try:
        volumes = await list_volumes(cluster, timeout=TIMEOUT)
    except VolumeNotFound:  # A cluster that is not bootstrapped has no volumes.
        return
    except DfsError as e:
        progress.unknown.append(f"the mirrors and sites cannot be listed ({e})")
        return
    async with trio.open_nursery() as nursery:
        for info in volumes:
            links = VolumeLinks.of(info.volume_id, info.params)
            for name in sorted(links.peers) if links else ():
                peer = PeerRelease(info.name, name)
                progress.peers.append(peer)
                nursery.start_soon(ask, info, peer)


async def _ask_peer(credential: bytes, peer: PeerRelease) -> None:
    async with connect_to_peer(credential) as cluster:
        _, answers, _ = await ask_daemons(cluster)
        for answer in answers.values():
            if isinstance(answer, dict):
                release = release_of(answer)
                if peer.release is None or is_earlier(release, peer.release):
                    peer.release = release
        peer.has_newest_format = await accepts_format_6(cluster)
