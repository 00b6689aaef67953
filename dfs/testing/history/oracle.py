"""The checks of `scenario_year.py`. They raise `AssertionError`.

The oracle knows the users' diaries, the promises of the manual, the free space of the disk, and
what a user can list and read. It calls none of the product's rules for retention.
"""

from random import Random

from dfs.base.hashing import crc32
from dfs.client.history.restore_points import RestorePoints, reference
from dfs.client.opening import find_history
from dfs.client.states import State
from dfs.errors import NotFound
from dfs.testing.history.diary import DAY, FILE_SIZE, HOUR, MINUTE, SECOND, Files, VolumeDiary
from dfs.testing.history.small_node import ASSUMED_QUOTA, SmallNode
from dfs.volume.history_budget import HistoryUsage

SPAN = 30 * DAY
STEPS = {HOUR: MINUTE, DAY: HOUR, SPAN: DAY}  # the default policy, by span
LAG = 90 * SECOND  # until a GC cycle has seen a change
EVICTION = 0.85  # the share of the disk at which kubelet evicts pods
TIGHT = 0.72  # A disk that is emptier than this is no reason to expire anything.
REACH = 7 * DAY  # six days, and the step of the policy at that age
SAMPLES = 4  # changes around which each check restores a volume


class HistoryOracle:
    """Compares what can be restored with what the users have written."""

    def __init__(self, node: SmallNode, random: Random) -> None:
        self.thinned: set[str] = set()  # volumes that have rightly fallen short of their policy
        self._node = node
        self._random = random
        self._began = node.clock.time_ns()
        self._last_tight = 0  # when the disk last was
        self._contents: dict[bytes, Files] = {}  # by root

    def check_disk(self) -> None:
        total, free = self._node.usage()
        used = 1 - free / total
        now = self._node.clock.time_ns()
        assert used < EVICTION, f"Y6: the disk is {used:.1%} full on {self._date(now)}"
        if used >= TIGHT:
            self._last_tight = now

    async def check_history(self, diary: VolumeDiary) -> None:
        self.check_disk()
        async with self._node.between_cycles:
            info, points = await find_history(self._node.cluster, diary.name)
            usage = self._node.collector.history.get(info.volume_id)
            for moment in self._moments(diary):
                await self._check_moment(diary, points, usage, moment)
            await self._check_budget(diary, points)

    async def check_undo(self, diary: VolumeDiary, moment: int, files: Files) -> None:
        """Check that the state just before an accident can be restored."""
        async with self._node.between_cycles:
            _, points = await find_history(self._node.cluster, diary.name)
            assert await self._restore(points, moment) == files, (
                f"Y3: {diary.name} has lost its state before the accident of {self._date(moment)}"
            )

    async def check_recovery(self, diary: VolumeDiary, accident: int) -> None:
        """Check that the files of a state from the days before an accident can be restored."""
        good = diary.during(self._node.clock.time_ns() - REACH, accident)
        async with self._node.between_cycles:
            _, points = await find_history(self._node.cluster, diary.name)
            restored = await self._restore(points, accident, afresh=True)
        assert any(version.files == restored for version in good), (
            f"Y7: {diary.name} has no recent state from before {self._date(accident)}"
        )

    async def check_data(self, diary: VolumeDiary) -> None:
        """Read the snapshots and the oldest restore point again, whose data GC must have kept."""
        async with self._node.between_cycles:
            _, points = await find_history(self._node.cluster, diary.name)
            found = {x.name: await self._read(diary.name, x) for x in points.snapshots}
            assert found == diary.snapshots, f"Y5: a snapshot of {diary.name} is gone or differs"
            for state in points.history[:1]:
                files = await self._read(diary.name, state)
                versions = diary.during(state.time - LAG, state.time)
                assert any(x.files == files for x in versions), (
                    f"Y1: {diary.name} did not have its restore point of {self._date(state.time)}"
                )

    def _moments(self, diary: VolumeDiary) -> list[int]:
        """Choose moments at random, at the ends of the tiers, and around some changes."""
        now = self._node.clock.time_ns()
        spans = [*STEPS, diary.minimum] if diary.minimum else [*STEPS]
        moments = [now - span + MINUTE for span in spans]
        moments += [now - self._random.randrange(span) for span in spans]
        for version in self._random.choices(diary.during(now - SPAN, now), k=SAMPLES):
            moments.append(version.start - SECOND)
            moments += [version.start + step + 2 * LAG for step in STEPS.values()]
        first = max(now - SPAN + MINUTE, diary.versions[0].start + LAG)
        return [moment for moment in moments if first <= moment < now]

    async def _check_moment(
        self, diary: VolumeDiary, points: RestorePoints, usage: HistoryUsage | None, moment: int
    ) -> None:
        now = self._node.clock.time_ns()
        step = next(step for span, step in STEPS.items() if now - moment <= span)
        earliest = moment - step - LAG
        restored = await self._restore(points, moment)
        if any(version.files == restored for version in diary.during(earliest, moment)):
            return
        loss = f"on {self._date(now)}, {diary.name} cannot be restored as of {self._date(moment)}"
        assert not diary.is_quiet, f"Y1: {loss}"
        assert now - moment > diary.minimum, f"Y5: {loss}, which is within its minimum"
        if diary.budget == "none":
            assert self._last_tight >= earliest, f"Y1: {loss}, although the disk had space"
        if usage is not None:  # A new collector reports nothing until it has counted.
            assert usage.complete_since > moment, f"Y4: {loss}, but the report is {usage}"
        self.thinned.add(diary.name)

    async def _check_budget(self, diary: VolumeDiary, points: RestorePoints) -> None:
        if diary.budget == "none":
            return
        volume_size = diary.file_count * FILE_SIZE
        budget = max(3 * ASSUMED_QUOTA, 5 * volume_size)
        if isinstance(diary.budget, int):
            budget = diary.budget
        held: set[int] = set()
        for state in points.history:
            held.update((await self._read_once(diary.name, state)).values())
        now = self._node.clock.time_ns()
        protected_since = now - diary.minimum - DAY if diary.minimum else now
        protected = [version.files for version in diary.during(protected_since, now)]
        for files in (*protected, *diary.snapshots.values(), diary.origin):
            held.difference_update(files.values())
        size = len(held) * FILE_SIZE
        assert size <= budget, (
            f"Y2: on {self._date(now)}, the history of {diary.name} has {size} bytes of files,"
            f" and a budget of {budget}"
        )

    async def _restore(
        self, points: RestorePoints, moment: int, *, afresh: bool = False
    ) -> Files | None:
        when = f"@{moment // SECOND}.{moment % SECOND:09}"
        try:
            state = points.find(when, self._node.clock.time_ns())
        except NotFound:
            return None
        read = self._read if afresh else self._read_once
        return await read(points.volume, state)

    async def _read_once(self, volume: str, state: State) -> Files:
        if state.root not in self._contents:
            self._contents[state.root] = await self._read(volume, state)
        return self._contents[state.root]

    async def _read(self, volume: str, state: State) -> Files:
        """Read a restore point. An empty file was just being created, and does not count."""
        async with self._node.open(volume, at=reference(state)) as opened:
            found = {name: await opened.read_bytes(name) for name in await opened.list()}
        return {name: crc32(data) for name, data in found.items() if data}

    def _date(self, time: int) -> str:
        return f"day {(time - self._began) / DAY:.4f}"
