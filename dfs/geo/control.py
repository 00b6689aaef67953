"""What operators ask of a running worker: status, pausing, the policy, and waiting for peers.

The *worker* is the process that replicates a cluster's volumes (README.md). These functions change
a volume's *links*, which are its replication settings, and read the worker's *report*. Each change
raises the `revision` of the links, and the report shows the revision that the worker runs with.
`links.group` is set only at a site, and `links.source` only at a mirror.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace

import trio

from dfs.client.chunks.replica_check import Progress
from dfs.client.registry import SEALED_KEY, Registry, VolumeInfo
from dfs.client.snapshots import flush_volume, mark_now
from dfs.client.volumes.links import VolumeLinks
from dfs.errors import DeadlineExceeded, DfsError, InvalidArgument, NotFound
from dfs.geo.policy import UNION, parse_rules
from dfs.geo.reports import ReportReader
from dfs.geo.settings import change_links, require_links
from dfs.wire.geo_report import MIRROR, SITE, SOURCE, GeoReport

FIRST_CONTACT = 5.0  # seconds that `current_report` gives a new worker to reach its peers
WRITE_BACK = 10**9  # ns in which the mounts of another cluster commit the files that were closed


def require_site(info: VolumeInfo) -> VolumeLinks:
    """The links of an active-active volume; raises `NotFound` for any other."""
    if not (links := require_links(info)).group:
        raise NotFound(f"volume {info.name} has mirrors but no sites: use `dfs mirror`")
    return links


async def current_report(volumes: Registry, volume: str) -> GeoReport:
    """The worker's report for the volume's current settings."""
    info = await volumes.find(volume)
    links = require_links(info)
    reports = ReportReader(volumes.cluster, info.volume_id)
    await reports.wait_for(lambda r: r.revision >= links.revision, volumes.session.deadline)
    return await reports.wait_for(
        lambda r: r.paused or r.own.links.keys() <= {*r.progress, *r.errors}, FIRST_CONTACT
    )


async def own_error(volumes: Registry, info: VolumeInfo) -> str:
    """The worker's error about this end, such as lost data. It is "" if no worker answers."""
    try:
        report = await ReportReader(volumes.cluster, info.volume_id).read()
    except DfsError:  # A failover must not depend on the worker.
        return ""
    return report.errors.get(report.site, "")


async def set_paused(volumes: Registry, volume: str, *, paused: bool) -> None:
    """Stop or start offering and fetching changes, on all links of the volume in this cluster."""
    await change_links(volumes, await volumes.find(volume), lambda old: replace(old, paused=paused))


async def set_policy(volumes: Registry, volume: str, texts: Iterable[str]) -> VolumeLinks:
    """Replace the conflict policy by rules of the form PATTERN=ACTION. All sites adopt it."""
    rules = parse_rules(texts)
    info = await volumes.find(volume)
    now = volumes.cluster.clock.time_ns()
    require_site(info)
    if SEALED_KEY in info.params and any(action == UNION for _, action in rules):
        raise InvalidArgument(
            f"volume {volume} is encrypted, so the servers cannot unite the lines of its files:"
            " use `both` or `newest`"
        )
    # A policy is (time, rules). Sites adopt the greatest, so the time must always increase.
    return await change_links(
        volumes, info, lambda old: replace(old, policy=(max(now, old.policy[0] + 1), rules))
    )


async def wait_until_sent(
    volumes: Registry,
    volume: str,
    role: str,
    count: int | None,
    timeout: float,
    progress: Progress | None = None,
) -> list[str]:
    """Wait until `count` sites or mirrors, or all, have what was written here; return their names.

    On a mirror, wait until it has what the writable volume at the start of its chain of sources has
    committed. Raises `DeadlineExceeded`.
    """
    info = await volumes.find(volume)
    links = require_site(info) if role == SITE else require_links(info)
    if links.paused:
        raise InvalidArgument(f"replication is paused: run `dfs {role} resume {volume}` first")
    if links.source:
        await wait_until_received(volumes, info, timeout, progress, all_sites=False)
        return [links.site]

    def routes(report: GeoReport) -> list[tuple[str, str]]:
        return [(links.site, name) for name, its_role in report.roles().items() if its_role == role]

    if not links.named(role):
        raise NotFound(f"volume {volume} is linked to no {role}: `dfs {role} add` makes one")
    return [target for _, target in await _wait(volumes, info, routes, count, timeout, progress)]


async def wait_until_received(
    volumes: Registry,
    info: VolumeInfo,
    timeout: float,
    progress: Progress | None = None,
    *,
    all_sites: bool = True,
) -> None:
    """Wait until a mirror or site has what was committed elsewhere. Raises `DeadlineExceeded`.

    Without `all_sites`, the mirror of a site does not wait for the other sites.
    """
    links = require_links(info)

    def routes(report: GeoReport) -> list[tuple[str, str]]:
        origins = [name for name, role in report.roles().items() if all_sites and role == SITE]
        if links.source:
            origins.append((upstream_of(report) or [links.source])[-1])
        return [(name, links.site) for name in origins]

    await _wait(volumes, info, routes, None, timeout, progress)


def upstream_of(report: GeoReport) -> list[str]:
    """A mirror's source, the source of that one, and so on, as far as they are known."""
    chain = [report.site]
    for name in chain:
        links = report.progress[name].links if name in report.progress else {}
        chain += [other for other, role in links.items() if role == SOURCE and other not in chain]
    return chain[1:]


async def synchronize(
    volumes: Registry, volume: str, timeout: float, progress: Progress | None = None
) -> list[str]:
    """Exchange all changes with the directly linked sites, even if replication is paused."""
    links = require_site(await volumes.find(volume))
    if not (peers := links.named(SITE)):
        raise NotFound(f"volume {volume} is linked to no site: `dfs site link` makes a link")
    try:
        if links.paused:
            await set_paused(volumes, volume, paused=False)
        info = await volumes.find(volume)
        await exchange_changes(volumes, info, lambda _: peers, timeout, progress)
    finally:
        if links.paused:
            with trio.CancelScope(shield=True):
                await set_paused(volumes, volume, paused=True)
    return peers


async def exchange_changes(
    volumes: Registry,
    info: VolumeInfo,
    peers: Callable[[GeoReport], list[str]],
    timeout: float,
    progress: Progress | None = None,
) -> list[str]:
    """Wait until this site and its `peers` have each other's changes, and return those peers.

    Raises `DeadlineExceeded`.
    """
    own = require_links(info).site

    def both_ways(report: GeoReport) -> list[tuple[str, str]]:
        return [route for peer in peers(report) for route in ((peer, own), (own, peer))]

    routes = await _wait(volumes, info, both_ways, None, timeout, progress)
    return [origin for origin, target in routes if target == own]


async def _wait(
    volumes: Registry,
    info: VolumeInfo,
    routes: Callable[[GeoReport], list[tuple[str, str]]],
    count: int | None,
    timeout: float,
    progress: Progress | None,
) -> list[tuple[str, str]]:
    """Wait until the changes so far have travelled `count` routes, each an origin and a target.

    A `count` of None means all routes. Returns the routes on which the changes have arrived.
    """
    links = require_links(info)
    if not links.source:
        await flush_volume(volumes, info.name)
        await mark_now(volumes, info)  # It recovers what an unresponsive mount has synced.
    since = volumes.cluster.clock.elapsed_ns()

    # Only this cluster's mounts were flushed, so other origins get `WRITE_BACK` to commit.
    def arrived(report: GeoReport) -> list[tuple[str, str]]:
        return [
            (origin, target)
            for origin, target in routes(report)
            if (report.reached(origin, target) or 0) >= since + WRITE_BACK * (origin != links.site)
        ]

    def is_enough(report: GeoReport) -> bool:
        return len(arrived(report)) >= (count or len(routes(report)))

    def is_decided(report: GeoReport) -> bool:
        if progress is not None:
            progress("transfers complete", len(arrived(report)), count or len(routes(report)))
        everywhere = len(arrived(report)) == len(routes(report))
        return report.revision >= links.revision and (everywhere or is_enough(report))

    report = await ReportReader(volumes.cluster, info.volume_id).wait_for(is_decided, timeout)
    if is_decided(report):
        if not is_enough(report):
            known = len(routes(report))
            raise InvalidArgument(
                f"volume {info.name} has only {known} of {count} other sites: ask for fewer"
            )
        return arrived(report)
    late = {name for route in {*routes(report)} - {*arrived(report)} for name in route}
    chain = upstream_of(report)
    reasons = [f"{n}: {report.errors[n]}" for n in sorted({*late, *chain}) if n in report.errors]
    reasons += [
        f"mirror {name} has not reported these changes either, so check its link"
        for name in chain[:-1]
        if (report.reached(chain[-1], name) or 0) < since
    ][-1:]
    raise DeadlineExceeded(
        f"volume {info.name} is not in sync with {', '.join(sorted(late - {links.site}))} after"
        f" {timeout:g} s ({'; '.join(reasons) or 'the transfer is under way'}); `dfs"
        f" {SITE if links.group else MIRROR} status {info.name}` shows the progress"
    )
