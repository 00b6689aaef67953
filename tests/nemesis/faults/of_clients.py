"""Crashes, pauses and network partitions of the machines with mounts."""

import contextlib
import logging
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from random import Random

from tests.nemesis.clients import DATABASE, ClientMachine
from tests.nemesis.faults.lane import Lane
from tests.nemesis.nodes import CommandFailed

log = logging.getLogger(__name__)

Disturbance = Callable[[ClientMachine], contextlib.AbstractContextManager]
READER_PAUSE = 7  # seconds
READER_TIMEOUT = 15  # seconds
TAKEOVER = 90  # seconds for which the old database machine stays away if the new one cannot mount


class ClientFaults(Lane):
    FAULTS = (
        *("pause_mount", "cut_mount", "cut_mount", "power_cut_of_mount", "kill_mount_processes"),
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

    def kill_mount_processes(self, random: Random) -> None:
        for victim in self._one_client_of_each(random, "shared", "apart", "db"):
            log.info("  of %s", victim)
            victim.kill_largest_process()

    def cut_database(self, random: Random) -> None:
        self._disturb(random, ClientMachine.cut_off, "db")

    def _disturb(self, random: Random, disturbance: Disturbance, *volumes: str) -> None:
        victims = self._one_client_of_each(random, *volumes)
        is_over = threading.Event()
        with ThreadPoolExecutor() as threads, contextlib.ExitStack() as faults:
            faults.callback(is_over.set)
            for victim in victims:
                faults.enter_context(disturbance(victim))
            readers = [threads.submit(self._read, each.role.volume, is_over) for each in victims]
            self._timeline.hold(random, victims)
        for reader in readers:
            reader.result()

    def _read(self, volume: str, until: threading.Event) -> None:
        """A reader takes the leases of the absent mount away, but is no rival."""
        while not until.wait(READER_PAUSE):
            try:
                self._cluster.admin("du", f"{volume}:/", timeout=READER_TIMEOUT)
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
