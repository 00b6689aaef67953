"""Links the volumes of claims to other clusters, and unlinks volumes that are to be deleted."""

import contextlib
import logging
from collections.abc import AsyncIterator, Mapping

import trio

from dfs.admin import geo
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.session.session import open_session
from dfs.client.volumes.links import COPY_OF, VolumeLinks
from dfs.csi.connection import peer_entry, registry_of_peer
from dfs.csi.refusal import Refused, invalid
from dfs.csi.requests import RequestedLinks
from dfs.errors import AlreadyExists, DfsError
from dfs.geo import control
from dfs.geo.linking import LinkEnd, become_site
from dfs.wire.geo_report import MIRROR, SITE

log = logging.getLogger(__name__)

LAST_CHANGES_TIMEOUT = 10.0  # seconds that a deletion waits for the peers to fetch


class ClaimLinker:
    """Makes the links of one volume.  Every step can be repeated.  Use `open_linker`."""

    def __init__(
        self, volumes: Registry, name: str, wanted: RequestedLinks, peers: Mapping[str, Registry]
    ) -> None:
        self._here = LinkEnd(volumes, name, wanted.site)
        self._wanted = wanted
        self._peers = peers

    async def check(self, own: VolumeInfo | None) -> None:
        """Refuse before anything is created, because nothing deletes a failed claim's volume.

        `own` is the volume that has the name in this cluster.
        """
        if self._wanted.join:
            await self._check_site(own)
        if self._wanted.mirror:
            await self._check_mirror(own)

    async def _check_site(self, own: VolumeInfo | None) -> None:
        name = self._here.volume
        site = self._wanted.site
        peer = self._wanted.join
        theirs = await lookup(self._peers[peer], name)
        links = _links_of(theirs)
        if theirs is None or links is None or not links.group:
            raise Refused(
                "FAILED_PRECONDITION",
                f"{peer} has no site of a volume {name}: create a claim with the same namespace and"
                " name there, in a class with the parameter site",
            )
        if links.site != peer:
            raise invalid(f"parameter join is {peer}, but that site is called {links.site}")
        if own is None and site in links.peers:
            raise AlreadyExists(
                f"volume {name} already has a site {site}: if its claim was deleted, run `dfs site"
                f" remove {name} {site}` at {peer}"
            )
        if own is not None and not _is_copy(own, theirs):
            raise AlreadyExists(f"volume {name} exists, and is not linked to {peer}")

    async def _check_mirror(self, own: VolumeInfo | None) -> None:
        name = self._here.volume
        peer = self._wanted.mirror
        theirs = await lookup(self._peers[peer], name)
        if theirs is not None and not (own and _is_copy(theirs, own)):
            raise AlreadyExists(
                f"{peer} already has a volume {name}, such as the mirror of an earlier claim:"
                " promote it if you need its data, delete it there, or give the claim another name"
            )

    async def join(self) -> None:
        """Create the volume as a new site of the other cluster's volume."""
        peer = self._wanted.join
        await geo.add_peer(LinkEnd(self._peers[peer], self._here.volume, peer), self._here, SITE)

    async def link(self, info: VolumeInfo) -> None:
        """Make the volume a first site and give it a mirror, as far as the claim asks for that."""
        if self._wanted.site and not self._wanted.join:
            await become_site(self._here.volumes, info, self._wanted.site)
        if peer := self._wanted.mirror:
            await geo.add_peer(self._here, LinkEnd(self._peers[peer], info.name, peer), MIRROR)


@contextlib.asynccontextmanager
async def open_linker(
    volumes: Registry, name: str, wanted: RequestedLinks, secrets: Mapping[str, str]
) -> AsyncIterator[ClaimLinker]:
    """Connect to the clusters that the volume `name` is to be linked to."""
    async with contextlib.AsyncExitStack() as stack:
        peers = {}
        for peer in filter(None, (wanted.join, wanted.mirror)):
            peers[peer] = await stack.enter_async_context(registry_of_peer(peer, secrets))
            if peers[peer].cluster.get_map().cluster_id == volumes.cluster.get_map().cluster_id:
                raise invalid(f"{peer_entry(peer)} belongs to this cluster: create it at {peer}")
        yield ClaimLinker(volumes, name, wanted, peers)


async def lookup(volumes: Registry, name: str) -> VolumeInfo | None:
    """The volume with this name, in any state."""
    return next((info for info in await volumes.list() if info.name == name), None)


def _links_of(info: VolumeInfo | None) -> VolumeLinks | None:
    return info and VolumeLinks.of(info.volume_id, info.params)


def _is_copy(copy: VolumeInfo, original: VolumeInfo) -> bool:
    """Whether a volume is linked to `original`, or was created to be."""
    links = _links_of(copy)
    linked = [volume for _, volume in links.peers.values()] if links else []
    return original.volume_id.hex() in (*linked, copy.params.get(COPY_OF))


async def unlink(volumes: Registry, info: VolumeInfo, by: str) -> None:
    """End all links of a volume in this cluster only.  Raises `InUse` if it has a writer.

    This happens under an exclusive session, so a volume that still has a writer keeps its links. A
    site is paused for that moment, because its worker is a writer too. If the driver dies then, the
    site stays paused.
    """
    if (links := _links_of(info)) is None:
        return
    async with contextlib.AsyncExitStack() as stack:
        if not links.source:  # A mirror has no writers and no changes of its own.
            await _offer_last_changes(volumes, info, links)
            if links.group and not links.paused:  # The worker is a writer too.
                await stack.enter_async_context(_paused_until_unlinked(volumes, info))
            deadline = volumes.session.deadline
            await stack.enter_async_context(
                open_session(
                    volumes.cluster, info.volume_id, mode="rwx", name=by, deadline=deadline
                )
            )
        await geo.remove_peers(volumes, info, list(links.peers), leave=True)
    if links.peers:
        log.info("volume %s is unlinked, and stays at %s", info.name, ", ".join(links.peers))


async def _offer_last_changes(volumes: Registry, info: VolumeInfo, links: VolumeLinks) -> None:
    for role in filter(links.named, (SITE, MIRROR)):
        try:
            await control.wait_until_sent(volumes, info.name, role, None, LAST_CHANGES_TIMEOUT)
        except DfsError as e:
            log.warning("a %s may lack the last changes of volume %s: %s", role, info.name, e)


@contextlib.asynccontextmanager
async def _paused_until_unlinked(volumes: Registry, info: VolumeInfo) -> AsyncIterator[None]:
    await control.set_paused(volumes, info.name, paused=True)
    try:
        yield
    except BaseException:
        with trio.CancelScope(shield=True):
            await control.set_paused(volumes, info.name, paused=False)
        raise
