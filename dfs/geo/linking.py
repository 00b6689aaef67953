"""Creates, reverses and ends links between volumes. Every operation can be repeated.

Each end of a link stores the *role* of the other end: SITE if both accept writes, MIRROR if the
other end is a read-only copy, and SOURCE if this end is that copy. All sites of one volume share a
random *group* ID. `here` is the end at which the operation starts, and `there` the other cluster's.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from dfs.base.ids import CLUSTER_SPACE, scheme_in
from dfs.client import states
from dfs.client.connect import Cluster
from dfs.client.data.replication import admit_class
from dfs.client.kv import KV
from dfs.client.registry import CREATED, Registry, VolumeInfo, check_name
from dfs.client.session.session import open_session
from dfs.client.session.view.fixed import FixedSession
from dfs.client.snapshots import mark_now
from dfs.client.volumes.links import COPY_OF, VolumeLinks
from dfs.client.volumes.settings import read_settings
from dfs.client.volumes.site_names import check_site_name
from dfs.cluster.erasure.stripes import refusal
from dfs.errors import AlreadyExists, Busy, DfsError, InvalidArgument, NotFound, UnknownMethod
from dfs.geo.control import require_site
from dfs.geo.mirror import MIRRORED, has_files
from dfs.geo.reports import TIMEOUT, TOO_OLD, ReportReader
from dfs.geo.settings import change_links, require_links, store_credential
from dfs.geo.storage import reader_of
from dfs.geo.topology import store_topology
from dfs.rpc import calls
from dfs.rpc.hedging import all_answers
from dfs.volume.block import fs_type_of
from dfs.volume.entries import FOREIGN
from dfs.volume.parameters import KEYSPACE, sent_params
from dfs.volume.trees.nodecache import NodeCache
from dfs.wire.geo_report import IN_USE_KEY, MIRROR, OPPOSITE, SITE, SOURCE
from dfs.wire.methods import geo_rpc

log = logging.getLogger(__name__)

FIRST_NAME = "origin"  # of the cluster on which the first link is made
MAX_PEERS = 32  # links of one volume

# Returns a credential file with which the named peer can read a volume of this cluster.
IssueCredential = Callable[[Cluster, VolumeInfo, str], Awaitable[bytes]]


class LinkEnd(NamedTuple):
    """One end of a link: a volume in a cluster, and its site name if it is to get one."""

    volumes: Registry
    volume: str
    site: str = ""


async def add_peer(
    here: LinkEnd, there: LinkEnd, role: str, issue: IssueCredential, *, overwrite: bool = False
) -> VolumeLinks:
    """Create a site or mirror of a volume in another cluster, and return the local links.

    With `overwrite`, an existing volume with the same origin becomes the mirror.
    """
    check_name(there.volume)
    info = await here.volumes.find(here.volume)
    links = VolumeLinks.of(info.volume_id, info.params)
    if links and here.site not in ("", links.site):
        raise InvalidArgument(f"volume {info.name} is already called {links.site} here: omit --as")
    here = here._replace(site=links.site if links else here.site or FIRST_NAME)
    await _check_ends(here, there)
    copy = next((v for v in await there.volumes.list() if v.name == there.volume), None)
    await _check_addition(here, there, info, copy, role, overwrite=overwrite)
    group = (await become_site(here.volumes, info, here.site)).group if role == SITE else ""
    if copy is None or copy.state != CREATED:
        copy = await _create_copy(here.volumes, info, there)
    return await _connect((here, info), (there, copy), role, group, issue)


async def become_site(volumes: Registry, info: VolumeInfo, name: str) -> VolumeLinks:
    """Make a volume the first of its sites. Raises `InUse` if it is mounted exclusively."""
    check_site_name(name)
    if KEYSPACE in info.params:
        raise InvalidArgument(
            f"volume {info.name} stores a strict keyspace, whose conditions need one leader: use a"
            " mirror instead of a site"
        )
    if fs_type_of(info.params):
        raise InvalidArgument(
            f"volume {info.name} is a block volume, and changes to its image from two sites cannot"
            " be merged: use a mirror instead of a site"
        )
    group = volumes.cluster.random.randbytes(8).hex()
    # While this session is open, no client can mount the volume exclusively.
    async with open_session(volumes.cluster, info.volume_id, name="dfs site"):
        links = await change_links(
            volumes, info, lambda old: replace(old, group=old.group or group), first_name=name
        )
    await _start_worker(LinkEnd(volumes, info.name, name))
    return links


async def link_sites(here: LinkEnd, there: LinkEnd, issue: IssueCredential) -> str:
    """Link two sites of one volume, or renew their link. Returns the other site's name."""
    ours = await here.volumes.find(here.volume)
    theirs = await there.volumes.find(there.volume)
    our_links = require_site(ours)
    their_links = VolumeLinks.of(theirs.volume_id, theirs.params)
    if their_links is None or their_links.group != our_links.group:
        raise InvalidArgument(
            f"volume {there.volume} of the other cluster is not a site of volume {here.volume}:"
            " create a site with `dfs site add`"
        )
    here = here._replace(site=our_links.site)
    there = there._replace(site=their_links.site)
    await _check_ends(here, there)
    await _connect((here, ours), (there, theirs), SITE, our_links.group, issue)
    return there.site


async def _check_ends(here: LinkEnd, there: LinkEnd) -> None:
    if len({end.volumes.cluster.get_map().cluster_id for end in (here, there)}) == 1:
        raise InvalidArgument("both ends are the same cluster: name the file of another cluster")
    if here.site == there.site:
        raise InvalidArgument(f"both ends are called {here.site}: choose another name")
    for end in (here, there):
        check_site_name(end.site)
        await _wake_nodes(end)


async def _check_addition(
    here: LinkEnd,
    there: LinkEnd,
    info: VolumeInfo,
    copy: VolumeInfo | None,
    role: str,
    *,
    overwrite: bool,
) -> None:
    """Raise an error, before anything has changed, unless the peer is new or is this very one."""
    links = VolumeLinks.of(info.volume_id, info.params)
    theirs = copy and VolumeLinks.of(copy.volume_id, copy.params)
    if theirs and theirs.site == there.site:
        follows = theirs.peers.get(here.site) == (SOURCE, info.volume_id.hex())
        same_group = links and links.group and links.group == theirs.group
        if same_group if role == SITE else follows:
            return
    if links and links.source and role == SITE:
        raise InvalidArgument(f"volume {info.name} is a mirror: add the site at {links.source}")
    # Copies inherit the salt, so an equal salt shows that both volumes have the same origin.
    related = role == MIRROR and copy is not None and copy.params["salt"] == info.params["salt"]
    if related and theirs and theirs.source:
        raise AlreadyExists(
            f"volume {there.volume} of the other cluster is the mirror {theirs.site} of"
            f" {theirs.source}: run `dfs mirror remove {there.volume}` there, and then repeat this"
            " command with --overwrite"
        )
    related = related and not theirs
    known = await _known_roles(here.volumes.cluster, info, links) if links else {}
    # After a failover, the old source still lists the mirrors that now move to the new one.
    moves = related and links and there.site not in links.peers and known.get(there.site) == MIRROR
    if there.site in known and not moves:
        raise AlreadyExists(
            f"volume {info.name} already has a site or mirror called {there.site}: choose another"
            " name, or first remove that one wherever it is linked"
        )
    # `COPY_OF` marks a copy that an interrupted call has created but not linked.
    if copy is None or copy.params.get(COPY_OF) == info.volume_id.hex():
        return
    if not (related and overwrite):
        raise AlreadyExists(
            f"the other cluster already has a volume {copy.name}: choose another name with"
            f" --remote-volume{', or make it the mirror with --overwrite' if related else ''}"
        )


async def _known_roles(cluster: Cluster, info: VolumeInfo, links: VolumeLinks) -> dict[str, str]:
    neighbours = {name: role for name, (role, _) in links.peers.items()}
    try:
        report = await ReportReader(cluster, info.volume_id).read()
    except Busy:  # The worker is starting, so only the neighbours are known.
        return neighbours
    return (report.roles() if report.revision == links.revision else {}) | neighbours


async def _create_copy(volumes: Registry, info: VolumeInfo, there: LinkEnd) -> VolumeInfo:
    """Create an empty volume with the same salt and key, so that chunks travel as they are."""
    now = await mark_now(volumes, info)
    state = FixedSession(volumes.cluster, info.volume_id, info.params, now.root, now.seq)
    params = {"salt": info.params["salt"], "acls": False, **sent_params(info.params)}
    params |= {FOREIGN: True, COPY_OF: info.volume_id.hex()}
    settings = await read_settings(state)
    cluster = there.volumes.cluster
    await admit_class(cluster, settings.copies)
    if (scheme := scheme_in(settings.copies)) and refusal(
        cluster.get_map().stripe_servers(scheme), scheme
    ):
        settings = settings._replace(copies=0)  # a small site's own writes are safer as replicas
    return await there.volumes.create_prepared(there.volume, settings.in_params(params))


async def _connect(
    near: tuple[LinkEnd, VolumeInfo],
    far: tuple[LinkEnd, VolumeInfo],
    role: str,
    group: str,
    issue: IssueCredential,
) -> VolumeLinks:
    """Store the credentials and the link at both ends, and return the links of `near`."""
    ends = (*far, *near, OPPOSITE[role]), (*near, *far, role)
    for end, info, peer, peer_info, _ in ends:
        file = await issue(peer.volumes.cluster, peer_info, end.site)
        await store_credential(end.volumes.cluster, info.volume_id, peer.site, file)
    for end, info, peer, peer_info, peer_role in ends:
        add = partial(_with_peer, peer.site, (peer_role, peer_info.volume_id.hex()), group)
        # A source that had no links has forgotten which of its checkpoints it has offered.
        anew = peer_role == SOURCE and not VolumeLinks.of(peer_info.volume_id, peer_info.params)
        links = await change_links(end.volumes, info, add, first_name=end.site, resync=anew)
        await _start_worker(end)
    return links


async def _start_worker(end: LinkEnd) -> None:
    kv = KV(end.volumes.cluster, space=CLUSTER_SPACE)
    await kv.put(IN_USE_KEY, b"1", context=(await kv.get(IN_USE_KEY)).context)
    await _wake_nodes(end)


def _with_peer(name: str, peer: tuple[str, str], group: str, old: VolumeLinks) -> VolumeLinks:
    if name not in old.peers and len(old.peers) >= MAX_PEERS:
        raise InvalidArgument(
            f"{old.site} has {MAX_PEERS} links for this volume, which is the limit: link {name} to"
            " another site"
        )
    return replace(old, group=old.group or group, peers={**old.peers, name: peer})


async def _wake_nodes(end: LinkEnd) -> None:
    """Make the nodes check whether the worker must run. Raises `UnknownMethod` for an old one."""
    cluster = end.volumes.cluster
    nodes = {
        node.name: node.metadata_addr for node in cluster.get_map().nodes if node.metadata_addr
    }
    answers = await all_answers(
        nodes, lambda n: calls.call(cluster.rpc, nodes[n], geo_rpc.WAKE, (), timeout=TIMEOUT)
    )
    for name, answer in answers.items():
        if isinstance(answer, UnknownMethod):
            raise UnknownMethod(f"{name} of {end.site}: {TOO_OLD}")
        if isinstance(answer, DfsError):
            log.info("%s of %s will find the link by itself: %s", name, end.site, answer)


@contextlib.asynccontextmanager
async def _taken_from_worker(volumes: Registry, info: VolumeInfo) -> AsyncIterator[bytes]:
    """End the worker's session on a mirror, and yield the volume's final root.

    The checkpoint also lets the leader see which inode numbers the source has used.
    """
    name = "dfs mirror"
    deadline = volumes.session.deadline
    async with open_session(
        volumes.cluster, info.volume_id, mode="rwx", name=name, deadline=deadline, force=True
    ):
        yield (await mark_now(volumes, info)).root


def _with_role(name: str, role: str, old: VolumeLinks) -> VolumeLinks:
    return replace(old, peers={n: (role, p[1]) if n == name else p for n, p in old.peers.items()})


async def promote(volumes: Registry, volume: str) -> int | None:
    """Make a mirror writable, without its source. Returns the time of its state in ns, if known."""
    info = await volumes.find(volume)
    if not (source := require_links(info).source):
        raise InvalidArgument(f"volume {volume} is not a mirror: it is writable already")
    async with _taken_from_worker(volumes, info) as root:
        row = await volumes.read(partial(states.snapshot, volume_id=info.volume_id, name=MIRRORED))
        time = row.time if row and row.root == root else None
        if time is None and not await has_files(reader_of(volumes.cluster, NodeCache()).open(root)):
            raise Busy(
                f"the mirror has no complete copy of volume {volume} yet: wait for it, or make the"
                f" empty volume writable with `dfs mirror remove {volume}`"
            )
        await change_links(volumes, info, partial(_with_role, source, MIRROR))
    return time


async def demote(volumes: Registry, volume: str, source: str = "") -> str:
    """Make a volume the mirror of its own mirror, and return that peer's name. Raises `InUse`."""
    info = await volumes.find(volume)
    links = require_links(info)
    if links.group:
        raise InvalidArgument(
            f"volume {volume} is a site and cannot follow a mirror: leave the other sites first,"
            f" with `dfs site remove {volume} {links.site}`"
        )
    source = choose_peer(volume, source, links.named(SOURCE) or links.named(MIRROR), MIRROR)
    name = "dfs mirror"
    deadline = volumes.session.deadline
    async with open_session(
        volumes.cluster,
        info.volume_id,
        mode="rwx",
        name=name,
        deadline=deadline,
        force=bool(links.source),
    ):
        await change_links(volumes, info, partial(_with_role, source, SOURCE), resync=True)
    return source


def choose_peer(volume: str, name: str, names: list[str], noun: str) -> str:
    """`name` if it is one of `names`, or the only one if it is empty."""
    if name in names or (not name and len(names) == 1):
        return name or names[0]
    if name or not names:
        known = f"name one of {', '.join(names)}" if names else f"`dfs {noun} add` makes one"
        raise NotFound(f"volume {volume} has no link to a {f'{noun} {name}'.strip()} here: {known}")
    raise InvalidArgument(f"volume {volume} has several links: name one of {', '.join(names)}")


async def unlink(
    volumes: Registry, info: VolumeInfo, names: list[str], *, leave: bool
) -> VolumeLinks:
    """Remove the links to these peers. With `leave`, the volume also stops being a site."""

    def without(old: VolumeLinks) -> VolumeLinks:
        peers = {name: peer for name, peer in old.peers.items() if name not in names}
        return replace(old, peers=peers, group="" if leave else old.group)

    for name in names:
        await store_credential(volumes.cluster, info.volume_id, name, None)
    follows = require_links(info).source in names
    async with _taken_from_worker(volumes, info) if follows else contextlib.nullcontext():
        links = await change_links(volumes, info, without)
    if leave:
        await store_topology(volumes.cluster, info.volume_id, {})
    return links
