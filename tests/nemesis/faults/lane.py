"""A lane stages one fault after the other. The faults of different lanes overlap."""

import contextlib
import logging
from collections.abc import Iterator, Sequence
from random import Random

from tests.nemesis.clients import ClientMachine
from tests.nemesis.history import Kind, Ledger
from tests.nemesis.nodes import SupervisedCluster
from tests.nemesis.plan import Plan, Timeline

log = logging.getLogger(__name__)


class Lane:
    FAULTS: tuple[str, ...]  # the names of methods; a repeated name is staged more often
    PAUSE = (10, 30)  # the range of seconds before a fault, in a timed run

    def __init__(
        self,
        cluster: SupervisedCluster,
        clients: Sequence[ClientMachine],
        timeline: Timeline,
        ledger: Ledger,
    ) -> None:
        self._cluster = cluster
        self._clients = clients
        self._timeline = timeline
        self._ledger = ledger

    @classmethod
    def schedule(cls, plan: Plan) -> Iterator[tuple[float, str, int]]:
        """Yield the pause before each fault, its name, and the seed of its victims and length."""
        random = Random(f"{plan.seed} {cls.__name__}")
        names = [name for name in plan.faults if name in cls.FAULTS]
        if plan.minutes is None:
            for name in names:
                yield random.uniform(2, 6), name, random.getrandbits(32)
            return
        while names:
            for name in random.sample(names, len(names)):
                yield random.uniform(*cls.PAUSE), name, random.getrandbits(32)

    def run(self) -> None:
        for pause, name, seed in self.schedule(self._timeline.plan):
            if self._timeline.faults_over.wait(pause):
                return
            self.stage(name, Random(seed))

    def stage(self, name: str, random: Random) -> None:
        with self._turn():
            if not self._timeline.faults_over.is_set():
                log.info("fault: %s", name)
                with self._ledger.record(name, Kind.FAULT):
                    getattr(self, name)(random)

    def _turn(self) -> contextlib.AbstractContextManager:
        return contextlib.nullcontext()

    def _one_client_of_each(self, random: Random, *volumes: str) -> list[ClientMachine]:
        active = [client for client in self._clients if client.is_active]
        groups = ([each for each in active if each.role.volume == volume] for volume in volumes)
        return [random.choice(group) for group in groups if group]
