"""Whole metadata nodes under load mark a node out while it is down, and in when it returns.

Five nodes serve volumes and blobs while messages are lost.  In sequence, one node loses power for a
long time, two are partitioned for a long time, and one restarts at once.  A node may be marked out
only after it was down for the configured time.  Other nodes must take over in time, and only from
that node, and a node that returns must regain its partitions.  The load and the final checks are
those of `scenario_maps`.
"""

import contextlib
from collections.abc import Iterator
from unittest import mock

import trio

from dfs.base.ids import CLUSTER_SPACE
from dfs.cluster.changes.mark_out import MarkOutRules
from dfs.cluster.map import METADATA, ClusterMap
from dfs.cluster.settings import KEY, ClusterSettings
from dfs.metadata.maps.redundancy import Redundancy
from dfs.testing.leader.journal_model import Violation
from dfs.testing.maps import scenario_maps
from dfs.testing.simulator.seeded import run_judged

NAME = "redundancy"
MARK_OUT_AFTER = 60.0  # virtual seconds of downtime before a node is marked out
CHANGE_TIMEOUT = 60.0  # seconds allowed for the detection and the map change
MUTANTS = {
    "hasty": "a node is marked out after a short absence",
    "deaf": "the time that operators set is not looked at",
    "forever": "a node that was marked out stays out",
}


class _Hasty(MarkOutRules):
    def due(self, seconds: float, after: float) -> bool:
        return True

    def moment(self, after: float) -> float:
        return 0.0


class _Forever(MarkOutRules):
    def steady(self, after: float, times: int) -> float:
        return 1e9


@contextlib.contextmanager
def _changed(mutant: str | None) -> Iterator[None]:
    async def default(_self: Redundancy, _current: ClusterMap) -> ClusterSettings:
        return ClusterSettings()

    with contextlib.ExitStack() as stack:
        if mutant == "deaf":
            stack.enter_context(mock.patch.object(Redundancy, "_settings", default))
        elif mutant is not None:
            rules = {"hasty": _Hasty, "forever": _Forever}[mutant]()
            stack.enter_context(mock.patch.object(Redundancy, "rules", rules))
        yield


class SlowLoadClient(scenario_maps.LoadClient):
    """A client with long pauses, so that a run can cover minutes."""

    pace = 5.0


class RedundancyRun(scenario_maps.MapsRun):
    """One schedule."""

    nodes = 5
    client_class: type[scenario_maps.LoadClient] = SlowLoadClient

    async def trouble(self) -> None:
        """Do nothing: `operate` injects all faults."""

    async def operate(self) -> None:
        """Take nodes down and bring them back, without changing the membership."""
        self.first = self.cluster.newest
        self.away: dict[int, float] = {}
        self.cluster.on_map = self.judge
        await self.operator.call(
            self.cluster.live()[0].address,
            "kv.put",
            (CLUSTER_SPACE, KEY, ClusterSettings(MARK_OUT_AFTER).encode(), None, {}),
            timeout=30,
        )
        kinds = [self.death, self.restart, self.cut]
        self.random.shuffle(kinds)
        for kind in kinds:
            await kind()
            await trio.sleep(CHANGE_TIMEOUT / 2)  # let the voters see that the nodes are up again
            self.changes += 1

    def judge(self, new: ClusterMap) -> None:
        """Check a new map: no node may be marked out early."""
        self.check_phase(new)
        now = self.cluster.clock.monotonic()
        for number in set(new.out(METADATA)).difference(self.cluster.newest.out(METADATA)):
            if now - self.away.get(number, now) < MARK_OUT_AFTER:
                raise Violation(f"node {number} is out, and was not away for {MARK_OUT_AFTER:g} s")

    async def until(self, out: tuple[int, ...], within: float) -> None:
        """Wait until exactly these nodes are out and nothing moves."""
        deadline = self.cluster.clock.monotonic() + within
        while self.cluster.clock.monotonic() < deadline:
            if not self.cluster.newest.transition and self.cluster.newest.out(METADATA) == out:
                return
            await trio.sleep(0.5)
        reported = [
            m.node.redundancy.progress for m in self.cluster.live() if m.node and m.node.redundancy
        ]
        raise Violation(f"after {within:g} s not {out} are out: {reported}; {self.why()}")

    async def death(self) -> None:
        """Cut a node's power; it must be marked out, and in again after its return."""
        machines = self.cluster.live()
        machine = machines[self.random.randrange(len(machines))]
        machine.crash()
        self.away[machine.number] = self.cluster.clock.monotonic()
        await self.until((machine.number,), MARK_OUT_AFTER + CHANGE_TIMEOUT)
        await trio.sleep(self.random.uniform(0, 30))
        await machine.start()
        await self.until((), CHANGE_TIMEOUT)
        del self.away[machine.number]
        if self.cluster.newest.tables != self.first.tables:
            raise Violation(f"node {machine.number} is back, but its replicas are not")

    async def restart(self) -> None:
        """Keep a node down for half of the timeout."""
        machines = self.cluster.live()
        machine = machines[self.random.randrange(len(machines))]
        machine.crash()
        await trio.sleep(MARK_OUT_AFTER / 2)
        await machine.start()

    async def cut(self) -> None:
        """Partition two nodes from the others for a long time; none may be marked out."""
        names = [f"node{m.number}" for m in self.cluster.live()]
        self.random.shuffle(names)
        self.network.partition([names[:2], names[2:]])
        await trio.sleep(2 * MARK_OUT_AFTER)
        self.network.heal()
        await self.until((), CHANGE_TIMEOUT)


def run(seed: int, *, mutant: str | None = None) -> list[str]:
    made = RedundancyRun(seed, mutant)
    with _changed(mutant):
        return run_judged(made.main, seed=seed, name=NAME, wanted=(Violation,))
