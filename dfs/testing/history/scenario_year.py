"""Quiet, bursty and steadily rewritten volumes share a small disk for a year.

All volumes have the default retention policy. Users visit the cluster at intervals of minutes to
weeks, and the time between their visits is skipped. A burst has no skips, and writes more than
the disk has free. Users also delete or overwrite all files by accident, take snapshots and make a
clone, and the collector loses its database.

    Y1   For each moment within a tier's span, a volume can be restored as it was then, to within
         the tier's step. Only a busy volume may fall short, for its budget or for a tight disk.
    Y2   A volume's history holds no more than its budget, apart from its minimum.
    Y3   After all files were deleted or overwritten once, the state before can be restored.
    Y4   The collector reports each volume that falls short of its policy, and up to which moment.
    Y5   Snapshots and the minimum never expire.
    Y6   The disk stays below kubelet's eviction threshold, and no write or key is refused.
    Y7   For three days after any accident, a state of the last week from before it can be restored.
         The volume may be rewritten all the while, also by a broken hourly job.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle, islice
from random import Random
from typing import NamedTuple

import trio

from dfs.base.hashing import crc32
from dfs.client.kv import KV
from dfs.client.registry import create_volume, open_registry
from dfs.client.snapshots import clone_volume, create_snapshot
from dfs.errors import DfsError
from dfs.testing.history import mutants
from dfs.testing.history.diary import DAY, FILE_SIZE, HOUR, MINUTE, SECOND, VolumeDiary
from dfs.testing.history.oracle import HistoryOracle
from dfs.testing.history.small_node import CAPACITY, FOREIGN, SmallNode, small_node
from dfs.testing.simulator.seeded import run_judged
from dfs.volume import history_budget, retention

NAME = "year"
MUTANTS = mutants.DESCRIPTIONS
PAUSES = (HOUR, DAY, 10 * DAY, 30 * DAY, 45 * DAY)  # upper bounds, between two visits
SEASONS = (45, 225)  # the first days of the periods with accidents
ACCIDENTS_AT_WORK = (130, 180, 320)  # days, between and after the seasons
BURST_FILES = (CAPACITY - FOREIGN) // FILE_SIZE
BURST_PAUSES = (1.0, 1.5)  # seconds after each file, so that a burst takes 4 to 6 minutes


@dataclass
class YearTrace:
    """The results of one run."""

    violations: list[str] = field(default_factory=list)
    thinned: set[str] = field(default_factory=set)  # see `HistoryOracle`


class YearEvent(NamedTuple):
    """Something that happens at the first visit after a day."""

    day: float
    action: Callable[[], Awaitable[None]]


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    return trace(seed, mutant=mutant).violations


def trace(seed: int, *, mutant: str | None = None, days: int = 365) -> YearTrace:
    """Run the first `days` of a seed's year, up to the first violation."""
    result = YearTrace()

    async def main() -> None:
        async with small_node(Random(seed)) as node:
            oracle = HistoryOracle(node, Random(f"oracle {seed}"))
            result.thinned = oracle.thinned
            await YearUsers(node, oracle, Random(f"users {seed}")).run(days)

    with mutants.applied(mutant):
        wanted = AssertionError, DfsError, OSError
        result.violations = run_judged(main, seed=seed, name=NAME, wanted=wanted)
    return result


class YearUsers:
    """The users of all volumes, who note each change in a diary."""

    def __init__(self, node: SmallNode, oracle: HistoryOracle, random: Random) -> None:
        self._node = node
        self._now = node.clock.time_ns
        self._oracle = oracle
        self._random = random
        self._keys = KV(node.cluster)
        # The archive is larger than the budget of an empty volume.
        self._archive = VolumeDiary("archive", 14, is_quiet=True)
        self._database = VolumeDiary("database", 4)
        self._ledger = VolumeDiary("ledger", 1, budget=3 * FILE_SIZE // 2, minimum=7 * DAY)
        self._builds = VolumeDiary("builds", 24, budget="none")
        self._clone = VolumeDiary("clone", 4, is_quiet=True)
        self._diaries = [self._archive, self._database, self._ledger, self._builds]

    async def run(self, days: int) -> None:
        began = self._now()
        for diary in self._diaries:
            await self._create(diary)
        await self._node.skip(MINUTE)
        events = sorted(self._plan(), key=lambda event: event.day)
        while self._now() < began + days * DAY:
            await self._pause(self._random.choice(PAUSES))
            while events and began + events[0].day * DAY <= self._now():
                await events.pop(0).action()
                await self._node.skip(MINUTE)
            await self._work()
        await self._check_data()

    async def _work(self) -> None:
        await self._change(self._database, self._random.randint(3, 4))
        await self._change(self._ledger, 1)
        await self._node.skip(MINUTE)

    def _plan(self) -> list[YearEvent]:
        def within(first: int, last: int, action: Callable[[], Awaitable[None]]) -> YearEvent:
            return YearEvent(self._random.uniform(first, last), action)

        events = [
            YearEvent(0, self._busy_hours),
            within(0, 30, partial(self._snapshot, self._database)),
            within(0, 200, partial(self._snapshot, self._builds)),
            within(30, 100, self._make_clone),
        ]
        harms = [
            (self._delete_all, self._overwrite_all),
            (self._overwrite_after_burst, self._delete_all),
        ]
        self._random.shuffle(harms)
        for start, (to_archive, to_database) in zip(SEASONS, harms, strict=True):
            actions: list[Callable[[], Awaitable[None]]] = [
                self._node.replace_collector,
                partial(self._accident, self._archive, to_archive),
                partial(self._accident, self._database, to_database),
            ]
            # These events are close together, so that each can meet the effects of the others.
            first = start + self._random.randrange(40)
            events += [within(first, first + 30, action) for action in actions]
        for _ in range(3):
            events.append(within(0, 365, partial(self._change, self._archive, 1)))
            events.append(within(100, 365, partial(self._change, self._clone, 1)))
            events.append(within(0, 365, partial(self._change, self._builds, 8)))
        at_work = self._run_broken_job, self._delete_all, self._overwrite_all
        for day, harm in zip(ACCIDENTS_AT_WORK, at_work, strict=True):
            events.append(YearEvent(day, partial(self._accident_at_work, harm)))
        return events

    async def _pause(self, longest: int) -> None:
        await self._node.skip(self._random.randrange(2 * MINUTE, longest))
        for diary in self._diaries:
            await self._oracle.check_history(diary)

    async def _check_data(self) -> None:
        for diary in self._diaries:
            await self._oracle.check_data(diary)

    async def _create(self, diary: VolumeDiary) -> None:
        params = {} if diary.budget == "auto" else {history_budget.BUDGET: diary.budget}
        if diary.minimum:
            params[retention.MINIMUM] = f"{diary.minimum // SECOND}s"
        diary.record({}, self._now(), self._now())
        await create_volume(self._node.cluster, diary.name, params)
        await self._overwrite_all(diary)

    async def _snapshot(self, diary: VolumeDiary) -> None:
        async with open_registry(self._node.cluster) as volumes:
            snapshot = await create_snapshot(volumes, diary.name)
        diary.snapshots[snapshot.name] = diary.files

    async def _make_clone(self) -> None:
        """Give the busy database a quiet relative, whose history it must leave alone."""
        async with open_registry(self._node.cluster) as volumes:
            await clone_volume(volumes, self._database.name, self._clone.name)
        self._clone.origin = self._database.origin = self._database.files
        self._clone.record(self._clone.origin, self._now(), self._now())
        self._diaries.append(self._clone)

    async def _busy_hours(self) -> None:
        """Take the database beyond its budget, and the ledger beyond it within its minimum."""
        for _ in range(5):
            await self._work()
            await self._node.skip(HOUR)
        await self._pause(HOUR)

    async def _overwrite_after_burst(self, diary: VolumeDiary) -> None:
        """Overwrite all files once the history of another volume has taken the spare space."""
        names = [*islice(cycle(self._builds.names), BURST_FILES)]
        await self._write(self._builds, names, self._random.uniform(*BURST_PAUSES))
        await self._node.skip(MINUTE)
        await self._pause(10 * MINUTE)
        await self._overwrite_all(diary)

    async def _accident(
        self, diary: VolumeDiary, harm: Callable[[VolumeDiary], Awaitable[None]]
    ) -> None:
        """Destroy files that were unchanged for a day, and notice that up to a week later."""
        await self._node.skip(DAY + HOUR)
        moment = self._now()
        files = diary.files
        await harm(diary)
        await self._node.skip(MINUTE)
        await self._node.skip(self._random.randrange(7 * DAY))
        await self._oracle.check_undo(diary, moment, files)
        await self._oracle.check_data(diary)
        await self._write(diary, [name for name in diary.names if name not in diary.files])

    async def _accident_at_work(self, harm: Callable[[VolumeDiary], Awaitable[None]]) -> None:
        """Destroy the database between its regular changes, and notice that within three days."""
        diary = self._database
        await self._work()
        await self._node.skip(self._random.randrange(2 * MINUTE, DAY))
        moment = self._now()
        noticed = moment + self._random.randrange(DAY, 3 * DAY - HOUR)
        await harm(diary)
        await self._node.skip(MINUTE)
        await self._write(diary, [name for name in diary.names if name not in diary.files])
        for _ in range(4):
            await self._work()
            await self._node.skip(max(0, noticed - self._now()) // 2)
        await self._oracle.check_recovery(diary, moment)

    async def _run_broken_job(self, diary: VolumeDiary) -> None:
        for _ in range(6):
            await self._overwrite_all(diary)
            await self._node.skip(MINUTE)
            await self._node.skip(HOUR)

    async def _delete_all(self, diary: VolumeDiary) -> None:
        async with self._node.open(diary.name) as volume:
            for name in diary.names:
                began = self._now()
                await volume.remove(name)
                await volume.fs.session.commit_pending()
                left = {other: x for other, x in diary.files.items() if other != name}
                diary.record(left, began, self._now())

    async def _overwrite_all(self, diary: VolumeDiary) -> None:
        await self._write(diary, diary.names)

    async def _change(self, diary: VolumeDiary, count: int) -> None:
        await self._write(diary, self._random.sample(diary.names, count))

    async def _write(self, diary: VolumeDiary, names: Sequence[str], pause: float = 0.25) -> None:
        """Give files a new content, and store a key meanwhile."""
        async with self._node.open(diary.name) as volume:
            for name in names:
                data = self._random.randbytes(FILE_SIZE)
                began = self._now()
                try:
                    async with volume.open(name, "r+b" if name in diary.files else "wb") as file:
                        await file.write(data)
                        await file.sync()
                    diary.record({**diary.files, name: crc32(data)}, began, self._now())
                    self._oracle.check_disk()
                    if name == names[-1]:
                        await self._keys.put(data[:8], b"written")
                except (DfsError, OSError) as e:
                    raise AssertionError(f"Y6: a user of {diary.name} gets an error: {e}") from e
                await trio.sleep(pause)
