"""The check before a failover: a mirror must not become writable beside a writable source."""

import logging
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager

import trio

from dfs.client.connect import Cluster
from dfs.client.registry import Registry, VolumeInfo, open_registry
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import DfsError, InUse
from dfs.geo.control import upstream_of
from dfs.geo.reports import ReportReader
from dfs.geo.settings import load_credential, require_links
from dfs.wire.geo_report import SOURCE, GeoReport

log = logging.getLogger(__name__)

ASK_TIMEOUT = 10.0  # seconds for the source to say what it is
WATCH_TIMEOUT = 10.0  # seconds for the worker to hear from the source
SETTLING = 2 * 10**9  # ns for which the report of a source may still lack its demotion

ConnectToPeer = Callable[[bytes], AbstractAsyncContextManager[Cluster]]  # by a credential file


async def refuse_beside_source(volumes: Registry, volume: str, connect: ConnectToPeer) -> None:
    """Raise `InUse` if the writable volume that a mirror follows is running and reachable.

    The source is asked directly, which also works while replication is paused. The worker's report
    decides if this machine cannot reach the source, or if the source is itself a mirror.
    """
    info = await volumes.find(volume)
    links = require_links(info)
    if not links.source:
        return
    theirs = await _links_of_source(volumes.cluster, info, links, connect)
    if theirs is not None and theirs.source == links.site:
        return
    if theirs is not None and not theirs.source:
        writer = links.source
    else:
        writer = await _writer_in_contact(volumes.cluster, info)
    if writer:
        raise InUse(
            f"the source {writer} is running and writable, so two copies of volume {volume} would"
            " diverge: stop its programs and run `dfs mirror wait` and `dfs mirror demote` there"
            " first, or use --force"
        )


async def _links_of_source(
    cluster: Cluster, info: VolumeInfo, links: VolumeLinks, connect: ConnectToPeer
) -> VolumeLinks | None:
    """Return what the source has in its registry, or None if it does not tell."""
    _role, source_id = links.peers[links.source]
    with trio.move_on_after(ASK_TIMEOUT):
        try:
            credential = await load_credential(cluster, info.volume_id, links.source)
            async with connect(credential) as peer, open_registry(peer, mode="ro") as theirs:
                listed = {each.volume_id.hex(): each for each in await theirs.list()}
        except DfsError as e:
            log.debug("the source %s does not answer: %s", links.source, e)
            return None
        if source := listed.get(source_id):
            return VolumeLinks.of(source.volume_id, source.params)
    return None


async def _writer_in_contact(cluster: Cluster, info: VolumeInfo) -> str:
    """Return the writable start of the chain of sources if the worker hears from it, or ""."""
    since = cluster.clock.elapsed_ns() + SETTLING

    def writer(report: GeoReport) -> str:
        for name in upstream_of(report):
            row = report.progress.get(name)
            if row is not None and row.at >= since and SOURCE not in row.links.values():
                return name
        return ""

    def is_decided(report: GeoReport) -> bool:
        is_cut_off = not report.unreachable.isdisjoint(upstream_of(report))
        return report.paused or is_cut_off or bool(writer(report))

    try:
        return writer(
            await ReportReader(cluster, info.volume_id).wait_for(is_decided, WATCH_TIMEOUT)
        )
    except DfsError as e:  # A failover must not depend on the worker.
        log.debug("the worker has no report: %s", e)
        return ""
