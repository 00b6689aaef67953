"""Three active-active clusters and a mirror, with garbage collection and power cuts everywhere.

The sites form a chain. A client at each appends to a shared log, and replaces and deletes files of
its own. Lines fail, workers are paused, killed or run twice, and all collectors delete garbage at
once.

    G1   After healing, all sites and the mirror have the same files.
    G2   Each file has the last content that its only writer synced, and has no conflict copy.
    G3   Every synced line of the log is in the log, under the policy `union`.
    G4   The mirror's tree is sound at any time. In the end, `fsck` finds nothing anywhere.
    G5   In the end, the clusters store no chunk of a deleted file.
    G6   No worker reports an internal error.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from random import Random
from typing import Any
from unittest import mock

import trio

from dfs.client import states
from dfs.client.fsck import fsck
from dfs.client.volume import Volume
from dfs.cluster.map import CHUNK
from dfs.errors import DfsError
from dfs.geo import control, fetch, mirror, worker
from dfs.geo.fetch import TreeFetcher
from dfs.geo.mirror import MirrorRole
from dfs.testing.geo.site_cluster import VOLUME, SimulatedSite, make_sites
from dfs.testing.simulator.seeded import run_scenario
from dfs.testing.simulator.wrapping import Wrapper, wrapped
from dfs.wire.geo_report import MIRROR, SITE

NAME = "sites"
SECONDS = 45.0  # virtual, with faults
HEALING = 120.0
LOG = "shared.log"


async def _no_chunks(*args: Any) -> None:
    args[-1].clear()


async def _half_of(real: Any, *args: Any) -> Any:
    effects = await real(*args)
    return effects[: len(effects) // 2 + 1]


def _hidden_from_collector(real: Any, txn: Any, volume_id: bytes) -> Any:
    hides = trio.lowlevel.current_task().name.endswith("_collector")
    return [row for row in real(txn, volume_id) if not (hides and row.name[0] == states.INTERNAL)]


MUTANTS = {
    "trees_collected": "the collector does not retain the worker's trees",
    "no_chunks": "a fetch copies no chunks",
    "mirror_in_parts": "a mirror commits a difference in several transactions",
}
_WRAPPERS: Mapping[str, Sequence[Wrapper]] = {
    "trees_collected": [(states, "named_trees", _hidden_from_collector)],
    "no_chunks": [(TreeFetcher, "_copy", _no_chunks)],
    "mirror_in_parts": [(MirrorRole, "_effects", _half_of)],
}


@dataclass
class SitesTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    files: dict[str, bytes | None] = field(default_factory=dict)  # absent while it is unknown
    lines: set[bytes] = field(default_factory=set)

    def note_bug(self, record: logging.LogRecord) -> bool:
        if record.exc_info:
            self.violations.append(f"G6: {record.exc_info[1]!r}")
        return True


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None) -> SitesTrace:
    """Run one seed and return its trace."""
    found = SitesTrace()
    random = Random(seed)
    with (
        wrapped(_WRAPPERS[mutant] if mutant else ()),
        mock.patch.object(worker.log, "filters", [found.note_bug]),
        mock.patch.object(fetch, "BATCH_ITEMS", random.choice([3, 1000])),
        mock.patch.object(mirror, "MAX_COMMIT", random.choice([1000, 1 << 20])),
    ):
        run_scenario(_main, seed, random, found, seed=seed)
    return found


async def _main(seed: int, random: Random, found: SitesTrace) -> None:
    async with make_sites(random, {"a": random.choice([1, 3]), "b": 1, "c": 1, "m": 1}) as clusters:
        a, b, c, copy = clusters
        await a.add(b, SITE)
        await a.operate(control.set_policy, [f"{LOG}=union"])
        await b.add(c, SITE)
        await a.add(copy, MIRROR)
        await a.operate(control.wait_until_sent, SITE, None, HEALING)
        end = trio.current_time() + SECONDS
        async with trio.open_nursery() as nursery:
            for site in clusters:
                for task in (_check_mirror if site is copy else _client, _faults, _collector):
                    nursery.start_soon(task, site, Random(random.random()), end, found)
        if found.violations:
            return
        try:
            await _judge(clusters, found)
        except DfsError as e:
            found.violations.append(f"liveness: {e}")


async def _client(site: SimulatedSite, random: Random, end: float, found: SitesTrace) -> None:
    while trio.current_time() < end:
        try:
            async with site.mount() as volume:
                while trio.current_time() < end:
                    await trio.sleep(random.uniform(0, 3))
                    await _step(site.name, volume, random, found)
                    found.counts["writes"] += 1
        except DfsError:
            await trio.sleep(1)


async def _step(name: str, volume: Volume, random: Random, found: SitesTrace) -> None:
    if random.random() < 0.25:
        line = b"%s %d\n" % (name.encode(), random.getrandbits(64))
        async with volume.open(LOG, "ab") as log:
            await log.write(line)
        found.lines.add(line)
        return
    directory = f"d{random.randrange(2)}"
    path = f"{directory}/{name}{random.randrange(3)}"
    data = None if random.random() < 0.3 else random.randbytes(random.choice([100, 20_000]))
    found.files.pop(path, None)
    if data is not None:
        await volume.mkdir(directory, parents=True)
        await volume.write_bytes(path, data)
    elif await volume.exists(path):
        await volume.remove(path)
    found.files[path] = data


async def _check_mirror(site: SimulatedSite, random: Random, end: float, found: SitesTrace) -> None:
    while trio.current_time() < end:
        await trio.sleep(random.uniform(1, 8))
        with suppress(DfsError):  # The cluster is down.
            problems = (await fsck(site.connect(), VOLUME)).problems
            found.violations += [
                f"G4: the mirror: {text}" for kind, text in problems if kind in ("V1", "V2")
            ]


async def _faults(site: SimulatedSite, random: Random, end: float, found: SitesTrace) -> None:
    while (start := trio.current_time() + random.uniform(1, 25)) < end:
        await trio.sleep_until(start)
        fault = random.choice(["power", "line", "kill", "twice", "pause"])
        seconds = random.uniform(0.1, 12)
        found.counts[fault] += 1
        if fault == "power":
            await site.power_cut(seconds)
        elif fault == "kill":
            site.start_worker()
        elif fault == "line":
            site.cut_off()
            await trio.sleep(seconds)
            site.cut_off(cut=False)
        else:
            if fault == "pause":  # A successor takes over, and then the first worker continues.
                site.pause_worker(seconds * random.random())
            site.start_worker("second")
            await trio.sleep(seconds)
            site.kill_worker("second")


async def _collector(site: SimulatedSite, random: Random, end: float, found: SitesTrace) -> None:
    while trio.current_time() < end:
        await trio.sleep(random.choice([0.3, 1, 10]))
        with suppress(DfsError):  # The cluster is down.
            deleted = await site.collect()
            found.counts["deleted"] += deleted


async def _converge(clusters: list[SimulatedSite]) -> None:
    for site in 2 * clusters[:-1]:  # The second pass spreads what the merges have made.
        await site.operate(control.wait_until_sent, SITE, None, HEALING)
    await clusters[0].operate(control.wait_until_sent, MIRROR, None, HEALING)


async def _judge(clusters: list[SimulatedSite], found: SitesTrace) -> None:
    await _converge(clusters)
    wrong = found.violations
    for site in clusters:
        wrong += [
            f"G4: {site.name}: {text}" for _, text in (await fsck(site.connect(), VOLUME)).problems
        ]
    files, *others = [await site.files() for site in clusters]
    wrong += ["G1: the clusters differ" for other in others if other != files]
    wrong += [
        f"G2: {path} is wrong" for path, data in found.files.items() if files.get(path) != data
    ]
    wrong += [f"G2: {path} exists" for path in files if ".conflict-" in path]
    wrong += [f"G3: {line!r} is lost" for line in found.lines if line not in files.get(LOG, b"")]
    async with clusters[0].mount() as volume:
        for path in files:  # Dead sessions would keep deleted files as orphans for minutes.
            await volume.write_bytes(path, b"")
    await _converge(clusters)
    for site in clusters:
        for _ in range(5):
            await site.collect()
        used = (await fsck(site.connect(), VOLUME)).chunks
        if any(len(node.store.index) > used for node in site.world.nodes(CHUNK)):
            wrong.append(f"G5: {site.name} stores chunks that its volume does not use")
