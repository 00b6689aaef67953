"""Crashes, pauses and network partitions of the machines with mounts."""

import contextlib
import logging
from collections.abc import Callable
from random import Random

from tests.nemesis.clients import DATABASE, ClientMachine
from tests.nemesis.faults.lane import Lane
from tests.nemesis.nodes import CommandFailed

log = logging.getLogger(__name__)

Disturbance = Callable[[ClientMachine], contextlib.AbstractContextManager]
TAKEOVER = 90  # seconds for which the old database machine stays away if the new one cannot mount


class ClientFaults(Lane):
    FAULTS = (
        *("pause_mount", "cut_mount", "cut_mount", "power_cut_of_mount"),
        *("cut_database", "failover", "failover"),
    )

    def _turn(self) -> contextlib.AbstractContextManager:
        return self._timeline.clients_turn

    def pause_mount(self, random: Random) -> None:
        self._disturb(random, ClientMachine.paused, "shared", "apart")

    def cut_mount(self, random: Random) -> None:
        self._disturb(random, ClientMachine.cut_off, "shared", "apart")

    def power_cut_of_mount(self, random: Random) -> None:
        self._disturb(random, ClientMachine.without_power, "shared")

    def cut_database(self, random: Random) -> None:
        self._disturb(random, ClientMachine.cut_off, "db")

    def _disturb(self, random: Random, disturbance: Disturbance, *volumes: str) -> None:
        victims = self._one_client_of_each(random, *volumes)
        with contextlib.ExitStack() as faults:
            for victim in victims:
                faults.enter_context(disturbance(victim))
            self._timeline.hold(random, victims)
            for victim in victims:
                self._look_at(victim.role.volume)

    def _look_at(self, volume: str) -> None:
        """A reader takes the leases of the absent mount away, but is no rival."""
        try:
            self._cluster.admin("du", f"{volume}:/", timeout=10 * self._timeline.plan.slowdown)
        except CommandFailed as error:
            log.info("  %s", error)

    def failover(self, random: Random) -> None:
        """Unless it has lost its power, the old server returns and tries to continue."""
        servers = [client for client in self._clients if client.role is DATABASE]
        new, old = sorted(servers, key=lambda server: server.is_active)
        disturbance = random.choice((old.paused, old.cut_off, old.without_power))
        with disturbance():
            old.is_active = False
            new.is_active = True
            for _ in range(TAKEOVER):
                if new.is_mounted() or self._timeline.faults_over.wait(1):
                    break
            self._timeline.hold(random, f"{new} in place of {old}")
        self._timeline.faults_over.wait(10)
        old.reset()
