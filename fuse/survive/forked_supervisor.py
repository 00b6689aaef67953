"""The supervisor that has the program loaded, and forks its mount processes.

It needs a spare only after an upgrade.  If the mount service has started it through
`dfs.fuse.fork_server`, it also takes part in takeovers (`dfs.fuse.survive.takeover`).
"""

import contextlib
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from dfs.fuse.survive import takeover
from dfs.fuse.survive.spares import SupervisorHandoff, become_mount_process
from dfs.fuse.survive.supervisor import (
    RESTART_PAUSE,
    START_TIMEOUT,
    MountSupervisor,
    SpareProcess,
    report,
    stop_signals,
)
from dfs.mounts.stop_order import END_NOW, waits_for_containers
from dfs.system.command_line import set_command_line
from dfs.system.forks import close_all_except, fork
from dfs.system.network.unix_sockets import close_queued, queued_descriptors

# Additional seconds for restarts after a failed takeover.  Its likely cause is that the same
# upgrade has just stopped a daemon, which the old mount process would have survived.
OUTAGE_ALLOWANCE = 600.0

MountProgram = Callable[[list[str], SupervisorHandoff], int]  # returns an exit status


class ForkedSupervisor(MountSupervisor):
    """Runs the processes of one mount as forks of itself."""

    def __init__(
        self,
        arguments: list[str],
        pid_file: Path | None,
        program: MountProgram,
        inherited: Sequence[int] = (),
    ) -> None:
        """The mount point in `arguments` has no symbolic links.

        Takeovers need the `pid_file`. The `inherited` descriptors stay open in the forks.
        """
        super().__init__(arguments, resolved=True)
        self._inherited = [fd for fd in inherited if fd != self._ready]
        self._pid_file = pid_file
        self._program = program
        self._listener: socket.socket | None = None  # from the time at which the mount is ours
        self._predecessor: socket.socket | None = None  # until that time, in a takeover
        self._successor: socket.socket | None = None  # it has received the offer
        self._releasing = False  # whether the successor waits for the mount process to exit
        if waits_for_containers(self._stop_signal):
            self._stop_signal = END_NOW

    def _on_signal(self, number: int, frame: object) -> None:
        if not waits_for_containers(number) or self._device < 0:
            super()._on_signal(number, frame)
        elif self._uptime() >= 0:  # The container's main process repeats the signal.
            self._signal(signal.SIGTERM)

    def take_over(self, pid_file: Path) -> None:
        """Make `run` continue the mount of the process in the pid file; raises `DfsError`."""
        self._predecessor, offer = takeover.request_offer(pid_file)
        os.close(self._handoff_log)
        self._device_number, self._handoff_log, self._device, self._session_file = offer[:4]
        if offer.barrier:
            self._keep_barrier(offer.barrier)
        self._down_since = time.monotonic()

    def _start(self, spare: SpareProcess, *, serves: bool) -> int:
        if self._upgraded or not serves:  # `dfs mount --upgrade` asks for the installed release
            return super()._start(spare, serves=serves)
        ready = self._ready
        self._ready = -1
        held = self._handoff_log, self._child_socket.fileno(), self._device, self._session_file
        predecessor = self._predecessor.fileno() if self._predecessor else -1
        handoff = SupervisorHandoff(*held, os.getpid(), predecessor)

        def serve() -> int:
            set_command_line(self._command)
            signal.set_wakeup_fd(-1)
            for number in (signal.SIGCHLD, signal.SIGUSR1, signal.SIGALRM, *stop_signals()):
                signal.signal(number, signal.SIG_DFL)
            close_all_except(*held, predecessor, ready, *self._inherited)
            arguments = self._command[self._command.index("dfs.fuse") + 1 :]
            if ready >= 0:
                arguments.insert(0, f"--ready-fd={ready}")
            return self._program(arguments, handoff) if become_mount_process(handoff) else 0

        try:
            return fork(serve)
        except OSError as e:
            report(f"cannot start a mount process: {e}")
            return 0
        finally:
            if ready >= 0:
                os.close(ready)

    def _on_serving(self) -> None:
        super()._on_serving()
        if self._listener is not None or self._pid_file is None:
            return
        try:
            if self._predecessor is not None:
                with self._predecessor as predecessor, contextlib.suppress(ConnectionError):
                    self._predecessor = None
                    predecessor.send(takeover.DONE)
                with self._pid_file.open("r+") as file:  # in place, which works on a full disk
                    file.write(f"{os.getpid():<7}\n")
            self._listener = takeover.listen(self._pid_file)
        except OSError as e:
            report(f"no other container will be able to take over this mount: {e}")

    def _sockets(self) -> list[socket.socket]:
        can_release = self._uptime() >= 0 and not self._stop_requested and not self._releasing
        peer = self._successor or self._listener
        return [*super()._sockets(), *([peer] if peer and can_release else [])]

    def _while_serving(self) -> None:
        super()._while_serving()
        readable = select.select(self._sockets(), [], [], 0)[0]
        if self._successor and self._successor in readable:
            if takeover.receive(self._successor) == takeover.RELEASE:
                self._releasing = True
                self._signal(signal.SIGUSR1)
            else:
                self._drop_successor()
        elif self._listener and self._listener in readable:
            held = self._handoff_log, self._device, self._session_file
            barrier = queued_descriptors(self._child_socket.fileno())
            try:
                self._successor, _ = self._listener.accept()
                takeover.MountOffer(self._device_number, *held, barrier).send(self._successor)
            except OSError as e:
                report(f"cannot offer the mount to another container: {e}")
                self._drop_successor()
            finally:
                for descriptor in barrier:
                    os.close(descriptor)

    def _drop_successor(self) -> None:
        if self._successor is not None:
            self._successor.close()
        self._successor = None
        self._releasing = False

    def _run_child(self) -> int:
        """Run one mount process, and exit if another supervisor has the mount afterwards."""
        status = super()._run_child()
        if self._predecessor is not None:
            if status == -signal.SIGALRM:
                report(f"the new mount process did not serve within {takeover.RECOVERY_TIMEOUT} s")
            self._predecessor.close()
            self._leave()
            raise SystemExit(1)
        if self._successor is not None and self._releasing and status < 0:
            with contextlib.suppress(ConnectionError):  # the missing answer reports it
                self._successor.send(takeover.RELEASED)
            if takeover.receive(self._successor) == takeover.DONE:
                self._leave()
                raise SystemExit(0)
            report("the takeover has failed, so this container keeps the mount")
            time.sleep(RESTART_PAUSE)  # a killed successor's mount process dies a moment after it
            self._down_since = time.monotonic() + OUTAGE_ALLOWANCE
        self._drop_successor()
        return status

    def _leave(self) -> None:
        """Give up the mount without ending it, and wait for the last mount process to disappear.

        One of its threads may wait in the kernel for the other supervisor's process.  The guard
        (`dfs.fuse.processes.guard`) would abort the connection if this process exited first.
        """
        set_command_line(["dfs-supervisor", "(exiting)"])
        os.close(self._device)
        close_queued(self._child_socket.fileno())
        self._spare.close()
        end = time.monotonic() + START_TIMEOUT
        with contextlib.suppress(ChildProcessError):  # it has been reaped already
            while not os.waitpid(self._child, os.WNOHANG)[0] and time.monotonic() < end:
                time.sleep(RESTART_PAUSE)
