"""The faults of one run, which come in episodes."""

from random import Random
from typing import Any

import trio

from dfs.base.clock import Clock
from dfs.client.session.leases.lease_planner import FOREIGN
from dfs.cluster.map import METADATA
from dfs.testing.client.mounts.history import CallKind
from dfs.testing.client.mounts.machines import ClientMachine, MountsStage
from dfs.testing.client.mounts.processes import Activity
from dfs.testing.kv.calls.pausing_network import PausingNetwork
from dfs.testing.simulator.network import SimEndpoint

# All times are virtual seconds. The leader revokes the leases of a client that is away for 15 s.
OUTLASTING_CUTS = (5.0, 7.0, 10.0)  # They outlast the shortest deadline of a session.
SHORT_CUTS = (0.5, *OUTLASTING_CUTS * 2)
LONG_CUTS = (17.5, 20.0)
REQUESTS = ("vol.commit", "vol.commit", "vol.lock", "vol.claim", "vol.parts")
# The calls after which a fault begins.
TRIGGERS = (
    *(CallKind.WRITE, CallKind.APPEND, CallKind.LOCK) * 3,
    *(CallKind.RENAME, CallKind.LINK, CallKind.MKDIR, CallKind.UNLINK),
    *(CallKind.TRUNCATE, CallKind.UNLOCK, CallKind.CLOSE),
)


class TrippingNetwork(PausingNetwork):
    """Lets a fault begin when a client sends a certain request."""

    def __init__(self, random: Random, clock: Clock, **options: Any) -> None:
        super().__init__(random, clock, **options)
        self._awaited: dict[tuple[str, str], trio.Event] = {}

    async def wait_for_request(self, sender: str, method: str, seconds: float) -> None:
        sent = self._awaited[sender, method] = trio.Event()
        with trio.move_on_after(seconds):
            await sent.wait()

    def _post(
        self, source: SimEndpoint, target: SimEndpoint, label: str, fn: Any, *args: Any
    ) -> None:
        super()._post(source, target, label, fn, *args)
        if (sent := self._awaited.pop((source.name, label), None)) is not None:
            sent.set()


class FaultEpisodes:
    """Each episode lets one machine or all of them work, and then causes one fault."""

    def __init__(self, stage: MountsStage, machines: list[ClientMachine], volume: bytes) -> None:
        assert isinstance(stage.world.network, TrippingNetwork)
        self.long_absent: set[str] = set()  # the machines that may have lost a session
        self._stage = stage
        self._machines = machines
        self._volume = volume
        self._network = stage.world.network
        self._random = stage.world.random

    async def play(self) -> None:
        random = self._random
        victim = random.choice(self._machines)
        is_alone = random.random() < 0.4  # It then gets leases.
        victim.gate.set(Activity.BUSY)
        self._set_others(victim, Activity.IDLE if is_alone else Activity.BUSY)
        if is_alone:
            await trio.sleep(FOREIGN)
        await self._let_work(60, 2)
        await self._wait_for_a_moment(victim)
        faults = {
            self._cut_briefly: 7 if victim.deadline < min(OUTLASTING_CUTS) else 1.5,
            self._cut_for_long: 4,
            self._kill_processes: 3 if victim.survives else 0.3,
            self._crash_machine: 0.7,
            self._fail_leader: 1,
        }
        (fault,) = random.choices([*faults], [*faults.values()])
        await fault(victim)
        victim.gate.set(Activity.BUSY)
        await victim.gate.wait_for_call((CallKind.OPEN, CallKind.LOOKUP, CallKind.LIST), 8)
        victim.gate.set(Activity.BUSY)
        self._set_others(victim, Activity.BUSY)
        await self._let_work(50, 1.5)

    async def _wait_for_a_moment(self, victim: ClientMachine) -> None:
        """Return just after the victim has sent a request, or has made one of its usual calls."""
        random = self._random
        usual = {call.kind for call in self._stage.history.calls[-100:]}
        triggers = [kind for kind in TRIGGERS if kind in usual]
        if triggers and random.random() < 0.8:
            await victim.gate.wait_for_call((random.choice(triggers),), 1)
        else:
            await self._network.wait_for_request(victim.name, random.choice(REQUESTS), 1)
        victim.gate.set(Activity.BUSY)
        self._set_others(victim, Activity.BUSY)

    async def _let_work(self, calls: int, seconds: float) -> None:
        """Return after this many calls, which determine the CPU time of a run, or seconds."""
        made = self._stage.history.calls
        enough = len(made) + calls
        with trio.move_on_after(max(0, seconds)):
            while len(made) < enough:  # noqa: ASYNC110 - an event for each call would cost more
                await trio.sleep(0.05)

    def _set_others(self, victim: ClientMachine, activity: Activity) -> None:
        for machine in self._machines:
            if machine is not victim:
                machine.gate.set(activity)

    async def _wait(self, victim: ClientMachine, seconds: float) -> None:
        """Let a fault last. The other machines work only at its beginning and before its end.

        In some faults they stay idle, so that nothing conflicts. In some the victim's programs
        stand still, and continue afterwards where they were.
        """
        random = self._random
        stands_still = random.random() < (0.35 if seconds in LONG_CUTS else 0.1)
        own = Activity.STOPPED if stands_still else Activity.BUSY
        others = Activity.IDLE if random.random() < 0.15 else Activity.BUSY
        end = trio.current_time() + seconds
        victim.gate.set(own)
        self._set_others(victim, others)
        await self._let_work(25, min(seconds, 1))
        self._stage.resting = True
        self._set_others(victim, Activity.IDLE)
        await self._let_work(40, end - 1.5 - trio.current_time())
        victim.gate.set(Activity.STOPPED)
        await trio.sleep_until(end - 1.5)
        self._stage.resting = False
        self._set_others(victim, others)
        await self._let_work(50, end - trio.current_time())
        self._set_others(victim, Activity.IDLE)
        victim.gate.set(own)
        await trio.sleep_until(end)

    def _cut_off(self, victim: ClientMachine, seconds: float) -> None:
        kind = self._random.choice(("a partition", "a partition", "lost replies", "a pause"))
        self._stage.events[kind] += 1
        if kind == "a pause":
            self._network.pause(victim.name, seconds)
            return
        for machine in self._stage.world.machines:
            for server in machine.names():
                self._network.block(server, victim.name)
                if kind == "a partition":
                    self._network.block(victim.name, server)

    async def _cut_briefly(self, victim: ClientMachine) -> None:
        seconds = self._random.choice(SHORT_CUTS)
        self._stage.events["a cut within the lease"] += 1
        self._cut_off(victim, seconds)
        await self._wait(victim, seconds)
        if victim.survives and self._random.random() < 0.3:
            self._kill(victim)
        self._network.heal()

    async def _cut_for_long(self, victim: ClientMachine) -> None:
        random = self._random
        seconds = random.choice(LONG_CUTS)
        self._stage.events["a cut beyond the lease"] += 1
        self.long_absent.add(victim.name)
        self._cut_off(victim, seconds)
        await self._wait(victim, seconds)
        self._network.heal()
        if random.random() < 0.3:  # A second fault interrupts the reintegration.
            await self._network.wait_for_request(victim.name, "vol.resume", 3)
            await trio.sleep(random.uniform(0, 20 * self._network.delay[1]))
            faults = (self._cut_briefly, self._kill_processes, self._fail_leader)
            await random.choice(faults)(victim)

    def _kill(self, victim: ClientMachine) -> None:
        self._stage.events["a process is killed"] += 1
        self._stage.events["surviving mounts"] += victim.survives
        victim.kill_process()

    async def _kill_processes(self, victim: ClientMachine) -> None:
        random = self._random
        for _ in range(random.randint(1, 4) if victim.survives else 1):
            self._kill(victim)
            await self._network.wait_for_request(victim.name, random.choice(REQUESTS), 1)
            await trio.sleep(random.choice((0, 0.002, 0.3)) * random.random())
        if not victim.survives:
            await self._wait(victim, random.choice((1, 16)))

    async def _crash_machine(self, victim: ClientMachine) -> None:
        self._stage.events["a machine crashes"] += 1
        victim.crash()
        await self._wait(victim, self._random.choice((1, 16)))

    async def _fail_leader(self, victim: ClientMachine) -> None:
        self._stage.events["the leader fails"] += 1
        servers = self._stage.world.machines
        leaders = (each for each in servers if each.services[METADATA].homes.leads(self._volume))
        leader = next(leaders, servers[0])
        if self._random.random() < 0.6:
            leader.crash()
        else:  # Clients can go on asking the leader after it was deposed.
            others = [server.names()[0] for server in servers if server is not leader]
            self._network.partition([leader.names()[:1], others])
        await self._wait(victim, self._random.uniform(0.1, 4))
        self._network.heal()
        if not leader.up:
            await leader.start()
