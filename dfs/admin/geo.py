"""Links volumes of two clusters, together with the users through which they read each other."""

import logging
from collections.abc import Callable

from dfs.admin.access.users import UserAdmin, new_user_credential
from dfs.client.connect import Cluster
from dfs.client.opening import TIMEOUT
from dfs.client.registry import Registry, VolumeInfo
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import AlreadyExists, ConfigError
from dfs.geo import linking
from dfs.geo.control import require_site
from dfs.geo.departure import prepare_removal
from dfs.geo.linking import LinkEnd, choose_peer
from dfs.geo.settings import require_links
from dfs.wire.geo_report import MIRROR, SITE, SOURCE

log = logging.getLogger(__name__)


def peer_user(info: VolumeInfo, peer: str) -> str:
    """The name of the read-only user that a peer has in this cluster."""
    return f"geo-{peer}-{info.volume_id.hex()[:12]}"


async def _issue(cluster: Cluster, info: VolumeInfo, peer: str) -> bytes:
    users = UserAdmin(cluster, TIMEOUT)
    name = peer_user(info, peer)
    grant = {info.name: False}
    try:
        return await users.add(name, grant, keys=(), admin=False, until=0)
    except AlreadyExists:
        await users.grant(name, grant, (), until=0)
        return await users.rotate(name)


async def add_peer(
    here: LinkEnd, there: LinkEnd, role: str, *, overwrite: bool = False
) -> VolumeLinks:
    """Create a site or mirror; see `dfs.geo.linking.add_peer`."""
    for which, end in (("this cluster", here), ("the other cluster", there)):
        try:  # before anything is created
            await new_user_credential(end.volumes.cluster, "geo/00", TIMEOUT)
        except ConfigError as e:
            raise ConfigError(f"{which} cannot be linked: {e}") from e
    return await linking.add_peer(here, there, role, _issue, overwrite=overwrite)


async def link_sites(here: LinkEnd, there: LinkEnd) -> str:
    """Link two sites, or give them new credentials. Returns the other site's name."""
    return await linking.link_sites(here, there, _issue)


async def remove_site(
    volumes: Registry,
    volume: str,
    name: str,
    *,
    force: bool = False,
    warn: Callable[[str], None] = log.warning,
) -> VolumeLinks:
    """End the link to a site. With this site's own name, end all and stop being a site.

    Without `force`, this first runs `dfs.geo.departure.prepare_removal`, and raises its errors.
    """
    info = await volumes.find(volume)
    links = require_site(info)
    leave = choose_peer(volume, name, [*links.named(SITE), links.site], SITE) == links.site
    if not force:
        for warning in await prepare_removal(volumes, info, links, name or links.site):
            warn(warning)
    return await remove_peers(volumes, info, links.named(SITE) if leave else [name], leave=leave)


async def remove_mirror(volumes: Registry, volume: str, name: str = "") -> str:
    """End the link to a mirror, or a mirror's link to its source. Returns the peer's name."""
    info = await volumes.find(volume)
    links = require_links(info)
    name = choose_peer(volume, name, links.named(SOURCE) + links.named(MIRROR), MIRROR)
    await remove_peers(volumes, info, [name], leave=False)
    return name


async def remove_peers(
    volumes: Registry, info: VolumeInfo, names: list[str], *, leave: bool
) -> VolumeLinks:
    """Revoke the peers' access and end the links to them, without contacting them."""
    users = UserAdmin(volumes.cluster, TIMEOUT)
    for user in sorted({peer_user(info, name) for name in names} & (await users.list()).keys()):
        await users.revoke(user, (), ())
    return await linking.unlink(volumes, info, names, leave=leave)
