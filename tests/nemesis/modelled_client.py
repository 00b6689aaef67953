"""A client machine whose programs outlive its mount, and compare their files with a model."""

import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path

from tests.nemesis.clients import ClientMachine
from tests.nemesis.history import Kind
from tests.nemesis.mount_gate import MountGate, MountState
from tests.nemesis.nodes import OPERATOR, CommandFailed, SupervisedCluster
from tests.nemesis.plan import Plan
from tests.nemesis.programs import modelled
from tests.support.waiting import wait_until


class ModelledClient(ClientMachine):
    """The programs run on the operator's machine, so that a fault strikes only the mount.

    They start once, because their models are in memory.
    """

    def __init__(self, name: str, cluster: SupervisedCluster, plan: Plan, logs: Path) -> None:
        super().__init__(name, cluster, plan, logs)
        self._gate = MountGate(self.home)
        self._gate.create()
        self._worker = None

    def _start_missing(self) -> None:
        if "mount" not in self._processes:
            self._mount()
        if self.is_mounted():
            self._has_served = True
            self._gate.announce(MountState.UP)
            self._worker = self._worker or self._spawn(
                self._cluster.rig[OPERATOR], "programs", self._worker_command(self.role.on_mount)
            )

    @contextlib.contextmanager
    def without_power(self) -> Iterator[None]:
        """End all processes in the middle of the programs' calls, and mount after the block."""
        with self._lock:
            self._forget_processes()
            self._gate.announce(MountState.POWERED_OFF)
            self._machine.send_signal(signal.SIGKILL)
            with self._checking():
                self._gate.wait_until_left()
            self.reset()
            yield

    @contextlib.contextmanager
    def unmounted(self) -> Iterator[None]:
        with self._lock:
            with self._checking():
                self._gate.announce(MountState.UNMOUNTING)
                self._gate.wait_until_left()
                self._unmount()
            self.reset()
            yield

    def wait_for_mount(self) -> None:
        with self._checking():
            wait_until(self.is_mounted, self._plan.recovery, "the mount starts")

    def stop_programs(self) -> None:
        """Each program checks its files for the last time, and records their digest."""
        with self._lock, self._checking():
            self.is_active = False
            self._gate.announce(MountState.ENDING)
            self._gate.wait_until_left()

    def audit(self) -> None:
        """Read the files of all programs of the volume, which have ended, and unmount."""
        with self._lock, self._checking():
            modelled.audit(self._ledger, self._mount_point)
            self._unmount()

    def _unmount(self) -> None:
        self._forget_processes()
        self._cluster.admin("umount", self._mount_point)

    @contextlib.contextmanager
    def _checking(self) -> Iterator[None]:
        try:
            yield
        except (AssertionError, CommandFailed, OSError) as error:
            self._ledger.note(self.name, Kind.VIOLATION, f"{type(error).__name__}: {error}")
