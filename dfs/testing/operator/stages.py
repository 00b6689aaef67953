"""One run of the operator test. `scenario_operator.py` states its invariants."""

import logging
import tempfile
from itertools import product
from pathlib import Path
from random import Random
from unittest import mock

import trio

from dfs.base.ids import Scheme
from dfs.client.fsck import fsck
from dfs.client.membership import Membership
from dfs.errors import DfsError
from dfs.metadata.leader.clients.open_orphans import REPORT_TIMEOUT
from dfs.monitor.poller import ClusterMonitor
from dfs.monitor.report import ClusterReport
from dfs.testing.clusters.chunk_cluster import SimClock, inline
from dfs.testing.operator.bystanders import Bystanders
from dfs.testing.operator.follower import AdviceFollower
from dfs.testing.operator.machines import MachineLayout, MachineRoom, saving_cpu_time
from dfs.testing.operator.mutants import REVERTED_FIXES
from dfs.testing.operator.protection import SLOW_TROUBLES, Archive, SlowTroubles
from dfs.testing.operator.troubles import TROUBLES, TroubleMaker
from dfs.testing.operator.user_data import SIZES, FileName, UserData
from dfs.testing.simulator.configuration import choose_configuration
from dfs.testing.simulator.network import SimNetwork
from dfs.testing.simulator.seeded import run_judged
from dfs.testing.simulator.wrapping import wrapped

log = logging.getLogger(__name__)

PAIRS = list(product(TROUBLES, repeat=2))
# The last block of each five combines the slow troubles with each other and with these.
SUDDEN = ("dead-disk", "hung-disk", "emptied-disk", "restart")
SLOW_PAIRS = [(slow, other) for other in (*SLOW_TROUBLES, *SUDDEN) for slow in SLOW_TROUBLES]
LAYOUTS = (
    MachineLayout(3, 2, Scheme(2, 1)),
    MachineLayout(3, 2, Scheme(4, 2)),
    MachineLayout(4, 1, Scheme(2, 1)),
)
DETECTION, HANG_DETECTION = 12.0, 32.0  # seconds in which the daemons must notice a trouble
DEADLINE = 240.0  # seconds in which the advice must lead to OK
WRITES = 4  # files of which one must be refused if health says that writes fail


def troubles_of(seed: int) -> tuple[str, ...]:
    block, pair = divmod(seed, len(PAIRS))
    if block % 5 == 4:
        turn, pair = divmod(pair, len(SLOW_PAIRS))
        return SLOW_PAIRS[pair][:: -1 if turn else 1]
    return *PAIRS[pair], *Random(seed).sample(list(TROUBLES), block % 2)


def _alarms(report: ClusterReport) -> dict[str, dict[str, str]]:
    """Return the details of each check. Simulated daemons have no credentials."""
    return {x.code: x.details for x in report.checks if x.code != "AUTHENTICATION_OFF"}


class OperatorRun:
    """The stages and the checks of one run."""

    def __init__(self, room: MachineRoom, data: UserData, random: Random) -> None:
        """The daemons do not use `random`, so a seed keeps its story when their code changes."""
        self._room = room
        self._data = data
        self._random = random
        self._deadline = DEADLINE
        self._blocked = 0.0  # seconds spent on writes that health had said would fail

    async def health(self) -> ClusterReport:
        report = await ClusterMonitor(self._room.connect("health")).poll()
        log.info(
            "health: %s %s", {v.name: str(v.health.state) for v in report.volumes}, _alarms(report)
        )
        return report

    async def stage(self, troubles: tuple[str, ...], *, metadata_disk: bool) -> None:
        if self._random.random() < 0.5:
            log.info("the cluster marks disks out before the operator comes")
            await Membership(self._room.connect("operator")).settings(out_after=10.0)
        maker = TroubleMaker(self._room, self._random, metadata_disk=metadata_disk)
        for trouble in troubles:
            await trio.sleep(self._random.choice((0.0, 0.0, 2.0, 12.0)))
            log.info("trouble: %s", trouble)
            await TROUBLES[trouble](maker)
            self._data.note_destruction()
        await trio.sleep(HANG_DETECTION if "hung-disk" in troubles else DETECTION)

    async def stage_slowly(self, troubles: tuple[str, ...]) -> None:
        """Stage troubles around a volume with history and backups, and check O6 to O8."""
        archive = Archive(self._room, self._data, self._random)
        await archive.create()
        maker = TroubleMaker(self._room, self._random, metadata_disk=False)
        slow = SlowTroubles(self._room, maker, archive, self._random)
        for trouble in troubles:
            log.info("trouble: %s", trouble)
            await (TROUBLES[trouble](maker) if trouble in SUDDEN else SLOW_TROUBLES[trouble](slow))
            self._data.note_destruction()
            await trio.sleep(HANG_DETECTION if trouble == "hung-disk" else DETECTION)
            await archive.rewrite()
            await archive.tick()
        alarms = _alarms(await self.health())
        for code, subject in sorted(slow.expected):
            assert subject in alarms.get(code, ()), f"O8: health lacks {code} for {subject}"
        await archive.check_history()
        await archive.check_backup()
        await archive.remove()
        await slow.end()
        self._data.note_destruction()
        await trio.sleep(DETECTION)

    async def recover(self) -> None:
        operator = AdviceFollower(self._room, self._data, has_spares=self._random.random() < 0.5)
        began = trio.current_time()
        compared = None
        while True:
            report = await self.health()
            alarms = _alarms(report)
            reported = [
                (v.health.state, v.health.readable, v.health.writable) for v in report.volumes
            ]
            only_losses = set(alarms) - {"HISTORY_DAMAGED"} == {"DATA_LOST"}
            if done := not alarms and self._room.map.transition is None:
                await self._check_ok(report)
            if reported != compared or only_losses or done:
                compared = reported
                await self._compare(report, check_lists=only_losses or done)
            if done:
                return
            # A write waits for space on a full disk, and the operator runs no command meanwhile.
            elapsed = trio.current_time() - began - self._blocked
            assert elapsed < self._deadline, f"O3: the advice does not end {alarms or 'a change'}"
            self._room.repair_rate = 0.0
            await operator.follow(report, may_delete=only_losses)
            await trio.sleep(5 + elapsed / 10)

    async def _compare(self, report: ClusterReport, *, check_lists: bool) -> None:
        """Check O1. The cluster heals meanwhile, so a false alarm counts only if it persists."""
        failed = await self._data.unreadable()
        if check_lists:
            await self._check_lists(report, failed)
        assert len(report.volumes) == len(SIZES) or failed, "O1: health omits a working volume"
        refuted = []
        for volume in report.volumes:
            name, health = volume.name, volume.health
            own = sorted(file for file in failed if file.volume == name)
            current = [file for file in own if not file.snapshot]
            assert not (own and health.state in ("healthy", "degraded")), (
                f"O1: {name} is called {health.state}, but {own[0]} cannot be read"
            )
            assert not (current and health.readable), f"O1: {current[0]} is called readable"
            began = trio.current_time()
            wrote = await self._data.can_write(name, WRITES if health.writable is False else 1)
            if health.writable is False and not wrote:
                self._blocked += trio.current_time() - began
            assert wrote or not health.writable, f"O1: {name} is called writable, but is not"
            if (
                wrote
                and not own
                and not self._relies_on_failed_disk(name)
                and health.state in ("unavailable", "damaged")
            ):
                refuted.append((name, health.state))
        if refuted:
            unnamed = _unnamed(await self._data.listed_as_lost())
            damaged = {(file.volume, "damaged") for file in unnamed}
            refuted = [claim for claim in refuted if claim not in damaged]
            for volume in (await self.health()).volumes:
                assert (volume.name, volume.health.state) not in refuted, (
                    f"O1: {volume.name} works, but is called {volume.health}"
                )

    def _relies_on_failed_disk(self, volume: str) -> bool:
        """A failed disk may still serve from memory, which health rightly does not count."""
        daemons = (self._room.daemons[x.name] for x in self._room.map.nodes if x.metadata_addr)
        doomed = self._data.doomed & self._data.files.keys()
        return any(x.disk.fault for x in daemons) or any(x.volume == volume for x in doomed)

    async def _check_lists(self, report: ClusterReport, failed: set[FileName]) -> None:
        assert failed <= self._data.doomed, f"O4: lost needlessly: {failed - self._data.doomed}"
        named = set(_alarms(report).get("DATA_LOST", ()))
        lost = {f"{x.volume}@{x.snapshot}" if x.snapshot else str(x) for x in failed}
        listed = await self._data.listed_as_lost()
        unnamed = _unnamed(listed)  # Health names their volumes instead.
        if unnamed:
            self._deadline = DEADLINE + REPORT_TIMEOUT  # So long may their purge wait.
        lost |= {x.volume for x in unnamed} - {x.volume for x in failed if not x.snapshot}
        assert named == lost, f"O5: health lists {sorted(named)}, but {sorted(lost)} are lost"
        wrong = (listed - unnamed) ^ failed
        assert not wrong, f"O5: `fsck --lost` is wrong about {sorted(map(str, wrong))}"

    async def _check_ok(self, report: ClusterReport) -> None:
        for member in self._room.map.nodes:
            fault = self._room.daemons[member.name].disk.fault
            assert not fault, f"O2: health is OK, but the disk of {member.name} is {fault}"
            if member.metadata_addr:
                refused = self._room.daemons[member.name].service.sync.pull_first.partitions()
                assert not refused, f"O2: health is OK, but {member.name} refuses partitions"
        for volume in report.volumes:
            cluster = self._room.connect("fsck")
            healthy = volume.health.state == "healthy"
            problems = (await fsck(cluster, volume.name, all_copies=healthy)).problems
            assert not problems, f"O2: health is OK, but fsck finds {problems[0]}"


def _unnamed(files: set[FileName]) -> set[FileName]:
    """The deleted files, which remain because an absent client may have them open."""
    return {file for file in files if file.path.startswith("inode ")}


async def _play(seed: int, directory: Path) -> None:
    random = Random(f"operator {seed}")
    layout = random.choice(LAYOUTS)
    log.info("%s, %s", layout, choose_configuration(seed))
    async with SimNetwork(Random(seed), SimClock()) as network, trio.open_nursery() as nursery:
        room = MachineRoom(layout, network, nursery, directory)
        with room.controlling_repair_rate():
            await room.start()
            data = UserData(room, seed)
            await data.create(layout.scheme)
            bystanders = Bystanders(room, data)
            await bystanders.start()
            await trio.sleep(1)
            stages = OperatorRun(room, data, random)
            if SLOW_TROUBLES.keys() & (troubles := troubles_of(seed)):
                with mock.patch.object(trio.to_thread, "run_sync", inline):
                    await stages.stage_slowly(troubles)
            else:
                await bystanders.cut_off_program()
                await stages.stage(troubles, metadata_disk=seed // len(PAIRS) % 4 >= 2)
                network.heal()
            await stages.recover()
            await bystanders.check()
        nursery.cancel_scope.cancel()


def play(seed: int, mutant: str) -> list[str]:
    wrappers = REVERTED_FIXES[mutant][1] if mutant else ()
    with tempfile.TemporaryDirectory() as directory, saving_cpu_time(), wrapped(wrappers):
        return run_judged(
            lambda: _play(seed, Path(directory)),
            seed=seed,
            name="operator",
            wanted=(AssertionError, DfsError),
        )
