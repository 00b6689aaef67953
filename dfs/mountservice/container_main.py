"""The main process of the mount service's container: `dfs mount-service --container`.

Mounts outlive the service, but not its container.  This process therefore restarts the service, and
keeps the container alive until its mounts have moved to another container or have committed.

Containers that share a state directory register there.  The newest one runs the service, which
takes over the mounts of the others.  The others wait, and one of them resumes if the newest leaves.
"""

import contextlib
import fcntl
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from dfs.admin.local import ClusterDir
from dfs.errors import DfsError
from dfs.mounts import stop_order
from dfs.mounts.fence_note import read_fence
from dfs.mounts.mount_users import pids
from dfs.mounts.serving import mount_point, servers_of
from dfs.mountservice.pod_weight import POD_UID, PodCpuWeight
from dfs.system import linux
from dfs.system.forks import fork, is_descendant
from dfs.system.memory.oom import NEVER_KILLED, GroupKillSwitch, set_oom_adjustment

log = logging.getLogger(__name__)

POLL = 0.25  # seconds
RESTART_PAUSE = 1.0  # seconds
REPORT_INTERVAL = 30.0  # seconds between reports of the mounts that are still elsewhere
# Seconds after SIGTERM for the programs to stop, or for another container to start.
# In a reboot, the last commit must end before systemd kills everything after 90 s.
HANDOVER_TIMEOUT = 75.0
SUCCESSOR_TIMEOUT = 300.0  # the same while another container runs, which may be slow on a busy node
MAX_FAILED_STARTS = 3  # of the service, after which a container that was never ready gives up
_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


class ContainerRegistration:
    """A file that is named after the container's start time, and locked while it runs."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._path = directory / f"{time.monotonic_ns():020}.lock"
        new = self._path.with_suffix(".new")  # other containers ignore it until it is locked
        self._file = os.open(new, os.O_WRONLY | os.O_CREAT, 0o600)
        fcntl.lockf(self._file, fcntl.LOCK_EX)  # unlike flock, a forked process does not inherit it
        new.rename(self._path)

    def others(self) -> list[Path]:
        """Return the files of the other running containers, and delete those of dead ones."""
        running = []
        for path in set(self._path.parent.glob("*.lock")) - {self._path}:
            try:
                with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
                    fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    path.unlink()
            except BlockingIOError:
                running.append(path)
        return running

    def is_newest(self) -> bool:
        """Whether no running container was started after this one."""
        return all(other < self._path for other in self.others())

    def withdraw(self) -> None:
        """Leave the service to the other containers."""
        self._path.unlink(missing_ok=True)
        os.close(self._file)


class ServiceContainer:
    """Runs the mount service in a child process whenever this container is the newest.

    If the service fails to start three times, the container exits, and the previous container runs
    the service again. After SIGTERM, as in a rollback, any other container has 300 s to take the
    mounts. Those that are left commit and end, and that container's service restores them. Without
    another container, each mount ends as soon as its programs have (`dfs.mounts.stop_order`).
    """

    def __init__(
        self, service: Callable[[], None], state: Path, address: Path, ready_file: Path | None
    ) -> None:
        """`service` listens at `address`.  `ready_file` appears once older containers may stop."""
        self._service = service
        self._state = ClusterDir(state)
        self._address = address
        self._ready_file = ready_file
        self._registration = ContainerRegistration(state / "containers")
        self._child = 0  # the service, if it runs
        self._ready = self._stop_requested = False
        self._failures = 0
        self._group_kill = GroupKillSwitch(log.warning)
        self._cpu_weight = PodCpuWeight(os.environ.get(POD_UID, ""))
        self._oom_adjustment: int | None = None  # the container's, if this process has another
        self._next_report = time.monotonic() + REPORT_INTERVAL

    def run(self) -> None:
        """Run until SIGTERM or SIGINT; raises `DfsError` if the service does not start."""
        linux.become_subreaper()  # the mounts remain descendants when the service exits
        try:  # this process is as large as an idle mount process, and all mounts would die with it
            self._oom_adjustment = set_oom_adjustment(NEVER_KILLED)
        except OSError as e:
            log.info("the OOM killer may choose this process, which needs CAP_SYS_RESOURCE: %s", e)
        for number in _STOP_SIGNALS:
            signal.signal(number, self._on_signal)
        if self._ready_file is not None:
            self._ready_file.unlink(missing_ok=True)
        try:
            while not self._stop_requested:
                try:
                    self._step()
                except OSError as e:  # a full disk or a failed fork must not end the mounts
                    log.warning("%s; trying again", e)
                time.sleep(POLL)
        finally:
            self._registration.withdraw()
            self._stop_service()
            self._release_mounts()

    def _on_signal(self, _number: int, _frame: object) -> None:
        self._stop_requested = True

    def _step(self) -> None:
        self._group_kill.keep_off()
        self._cpu_weight.keep_raised()
        self._cpu_weight.keep_daemons_raised()
        if (status := self._reap()) is not None:
            log.warning("the mount service exited with status %d", status)
            self._failures += 1
            if not self._ready and self._failures >= MAX_FAILED_STARTS:
                raise DfsError("the mount service does not start: see its errors above")
            time.sleep(RESTART_PAUSE)
        if not self._registration.is_newest():
            if self._child:
                log.info("a newer container is taking over the mounts")
                self._stop_service()
        elif not self._child:
            self._child = fork(self._run_service)
        elif not self._ready and not self._has_mounts_elsewhere() and self._service_listens():
            if self._ready_file is not None:
                self._ready_file.touch()
            self._ready = True
            log.info("ready: no mount depends on another container")

    def _run_service(self) -> int:
        for number in _STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        if self._oom_adjustment is not None:  # without a victim, a full container would hang
            set_oom_adjustment(self._oom_adjustment)
        os.environ[stop_order.VARIABLE] = "1"
        try:
            self._service()
        except DfsError as e:
            log.error("%s", e)  # noqa: TRY400 - the message is complete
            return 1
        return 0

    def _stop_service(self) -> None:
        while self._child:
            os.kill(self._child, signal.SIGTERM)
            time.sleep(POLL)
            self._reap()

    def _reap(self) -> int | None:
        """Reap the exited children; returns the service's status if it is one of them."""
        status = None
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                if ended[0] == self._child:
                    self._child, status = 0, os.waitstatus_to_exitcode(ended[1])
        return status

    def _service_listens(self) -> bool:
        """Whether any service listens.  One of release 0.2 stays until this container is ready."""
        with socket.socket(socket.AF_UNIX) as probe:
            probe.setblocking(False)
            return probe.connect_ex(str(self._address)) == 0

    def _has_mounts_elsewhere(self) -> bool:
        elsewhere = [
            where
            for process, where in self._state.mounts()
            if (pid := process.pid()) is not None and not is_descendant(pid, os.getpid())
        ]
        if elsewhere and time.monotonic() > self._next_report:
            self._next_report = time.monotonic() + REPORT_INTERVAL
            reason = (
                "the takeover continues"
                if self._registration.others()
                else "that container cannot hand mounts over, so drain this node"
            )
            log.warning(
                "not ready, because another container serves %d mounts, such as %s: %s",
                len(elsewhere),
                elsewhere[0],
                reason,
            )
        return bool(elsewhere)

    def _release_mounts(self) -> None:
        """Wait until this container has no mounts.  End those that no other container takes."""
        began = time.monotonic()
        is_late = False
        log.info("stopping: mounts wait %g s for their containers or a successor", HANDOVER_TIMEOUT)
        while ours := [
            pid for pid in pids() if mount_point(pid) and is_descendant(pid, os.getpid())
        ]:
            # A fenced mount answers only EIO. Once a new mount has replaced it, the state directory
            # no longer lists its process. No container takes it then, so waiting is useless.
            only_replaced = not any(process.pid() in ours for process, _ in self._state.mounts())
            fence_notes = (read_fence([pid, *servers_of(pid)]) for pid in ours)
            has_successor = bool(self._registration.others())
            timeout = SUCCESSOR_TIMEOUT if has_successor else HANDOVER_TIMEOUT
            is_late = time.monotonic() > began + timeout
            if is_late or (only_replaced and all(fence_notes)):
                _send(ours, stop_order.END_NOW)
            elif not has_successor:
                _send(ours, signal.SIGTERM)
            time.sleep(POLL)
            self._reap()
        if is_late:
            log.warning("no successor took all mounts in time, so their containers may get errors")


def _send(processes: Iterable[int], number: int) -> None:
    for pid in processes:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)
