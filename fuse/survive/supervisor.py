"""The supervisor: the process that keeps a mount alive.

The *handoff log* is shared memory in which each mount process leaves its state to the next. A
*spare* is a mount process that has loaded the program and waits to be *called*, that is, told to
serve. The current process is *starting* until it sends SERVING, and `_uptime()` is negative until
then. An exit status is negative if a signal has killed the process.

It keeps /dev/fuse and the handoff log open, starts the mount process, and replaces that process
when it is killed: with a fork (`dfs.fuse.survive.forked_supervisor`), or after an upgrade with a
spare (`dfs.fuse.survive.spares`).  After an orderly exit of the mount process, it exits with the
same status.

Programs must not hang forever, so it ends the mount if processes keep failing for
`RESTART_TIMEOUT`, or if none serves for `START_TIMEOUT`.  The time of an outage does not count,
even for a soft mount, because the handoff log has accepted changes.  If the mount ends all the
same, they are saved on the local disk (`dfs.fuse.closing.salvage`).

SIGTERM and SIGINT are forwarded to the mount process.  If that has been killed, its successor first
commits the inherited changes, even if the mount is already gone.  SIGUSR1 starts a process of the
installed release, which takes over only if it loads.  If the supervisor is killed, all its
processes die with it.

The supervisor never accesses the mount.
"""

import contextlib
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from dfs.block.memory import ReclaimProtection
from dfs.errors import ConfigError
from dfs.mounts.mount_outcome import UNFINISHED, MountOutcome
from dfs.system import linux
from dfs.system.linux import is_disconnected
from dfs.system.memory.oom import OWN_CGROUP, GroupKillSwitch
from dfs.system.network.unix_sockets import MAX_QUEUED, close_queued, queued_descriptors
from dfs.system.vfs.mountinfo import has_block_device
from dfs.system.vfs.namespace_pin import pin_mount_namespace

RESTART_TIMEOUT = 15.0  # seconds without a serving process, after which no further one is started
# The same, after which a process that is still starting is killed.  It may have to wait for a
# failover, and then for 15 to 30 s until the leader revokes the lease of an unresponsive client.
START_TIMEOUT = 60.0
POLL_INTERVAL = 1.0  # seconds; no signal reports a dead main thread while other threads hang
RESTART_PAUSE = 0.3  # seconds before a process that never served is replaced
UNAVAILABLE = os.EX_TEMPFAIL  # the exit status of a process whose recovery met an outage
OUTAGE_PAUSE = 1.0  # further seconds before such a process is replaced
EVICTED = os.EX_NOPERM  # the exit status of an evicted mount, which must not be restarted
STABLE = 1.0  # seconds; a process that served for less may have died of a request
CRASH_LOOP = 10  # from this many such processes in a row, they no longer count as serving
SPARE_DELAY = 60.0  # seconds after which a dead spare is replaced

# Messages from mount processes.  MOUNTED carries the device, SESSION_FILE the locked file of
# `dfs.fuse.session_files`, and LOADED the process ID of a spare.  END asks to end the mount.
MOUNTED, SESSION_FILE, SERVING, END, LOADED = b"m", b"t", b"s", b"e", b"l"
TRUSTS_PAGES = b"p"  # The kernel would go on serving the cached pages after the mount has ended.
# It carries the descriptors of `dfs.fuse.barrier.device`. The supervisor sends them back, and each
# process copies them from that message, which stays in the queue until the mount ends.
BARRIER = b"b"
PROCESS_NAME = b"dfs-serves"  # of the serving process, as `ps` shows it
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)


def stop_signals() -> list[signal.Signals]:
    """Return the signals that end a mount. Under `nohup`, SIGHUP is not one of them."""
    is_immune = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [number for number in STOP_SIGNALS if not (is_immune and number == signal.SIGHUP)]


def command(arguments: list[str], *, resolved: bool = False) -> tuple[list[str], int]:
    """The mount process's command line without `--ready-fd`, and that descriptor or -1."""
    *options, mountpoint = arguments
    ready = -1
    if "--ready-fd" in options:
        at = options.index("--ready-fd")
        ready = int(options[at + 1])
        del options[at : at + 2]
    if not resolved:
        mountpoint = os.path.realpath(mountpoint)
    return [sys.executable, "-P", "-m", "dfs.fuse", *options, mountpoint], ready


def is_mounted(device: int, number: str, point: str, table: str) -> bool:
    """Whether /proc/self/mountinfo (`table`) still has the mount with this device number.

    The kernel reuses the number of an unmounted file system at once.  After it has disconnected
    `device`, an entry therefore counts only if it is at the original mount point.  A fenced mount
    that another has replaced there does not count, whatever bind mounts it has left.
    """
    lines = [line.split(" ") for line in table.split("\n") if line]
    # Field 2 is the device number, and field 4 the mount point with octal escapes.
    points = [line[4] for line in lines if line[2] == number]
    escaped = re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", point)
    if is_disconnected(device) or any(line[4] == escaped for line in lines):
        return escaped in points
    return bool(points)


class SpareProcess:
    """The supervisor's view of a spare, and the socket on which the spare waits."""

    def __init__(self) -> None:
        self.pid = 0  # 0: not loaded yet
        self.calls, self.child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._pidfd = -1  # becomes readable when the process exits

    def loaded(self, pid: int) -> None:
        """Note that this process waits on the socket."""
        if self._pidfd >= 0:
            os.close(self._pidfd)
        self.pid = pid
        self._pidfd = -1
        with contextlib.suppress(OSError):  # it is dead already
            self._pidfd = linux.pidfd_open(pid)

    def is_alive(self) -> bool:
        """Whether the spare can be called."""
        return self._pidfd >= 0 and not select.select([self._pidfd], [], [], 0)[0]

    def close(self) -> None:
        """Close the socket, upon which the spare exits."""
        self.calls.close()
        self.child_end.close()
        if self._pidfd >= 0:
            os.close(self._pidfd)
            self._pidfd = -1


class MountSupervisor:
    """Runs the processes of one mount, one after another."""

    _stop_signal = signal.SIGTERM

    def __init__(self, arguments: list[str], *, resolved: bool = False) -> None:
        """If the mount point is `resolved`, it has no symbolic links and is not accessed."""
        self._command, self._ready = command(arguments, resolved=resolved)
        self._handoff_log = linux.memfd_create("dfs-slate")
        self._outcome = MountOutcome()
        if not any(word.partition("=")[0] in ("--read-only", "--at") for word in self._command):
            self._outcome.set(UNFINISHED)
        self._socket, self._child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._device = self._session_file = -1  # descriptors; -1 until a mount process sends them
        self._device_number = ""  # as in /proc/self/mountinfo
        self._child = 0  # the process that serves, or is about to
        self._exited: dict[int, int] = {}  # exit status by process ID
        self._spare = SpareProcess()
        self._upgrade: SpareProcess | None = None  # during an upgrade: the spare of the new release
        self._upgrade_pid = 0  # the process that was started for it
        self._upgraded = False  # whether an upgrade has succeeded
        self._spare_due = 0.0  # when a dead spare is replaced
        self._stop_requested = self._upgrade_requested = False
        self._stop_sent = False  # whether `_child` has got `_stop_signal`
        self._given_up = False  # after END or START_TIMEOUT; no further process is started
        self._trusts_pages = False
        self._serving_since: float | None = None
        self._down_since: float | None = None  # when the last serving process ended
        self._short_runs = 0  # processes in a row that served for less than STABLE
        self._group_kill = GroupKillSwitch(report) if os.environ.get(OWN_CGROUP) == "1" else None
        self._reclaim = ReclaimProtection(report) if "--image" in self._command else None
        linux.become_subreaper()
        pin_mount_namespace()
        self._woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGUSR1, *stop_signals()):
            signal.signal(number, self._on_signal)

    def _on_signal(self, number: int, _frame: object) -> None:
        self._stop_requested = self._stop_requested or number in STOP_SIGNALS
        self._upgrade_requested = self._upgrade_requested or number == signal.SIGUSR1

    def run(self) -> int:
        """Supervise until the mount ends; returns the exit status."""
        if self._reclaim is not None:
            try:
                self._reclaim.require()
            except ConfigError as e:
                self._refuse(e)
                return 1
        while True:
            status = self._run_child()
            limit = START_TIMEOUT if status == UNAVAILABLE else RESTART_TIMEOUT
            if status == UNAVAILABLE:
                status = 1
                if self._waits_for_cluster():
                    time.sleep(OUTAGE_PAUSE)
                    self._down_since = time.monotonic()
            if status == EVICTED:
                break
            if self._given_up or self._timed_out(limit) or self._device < 0:
                break
            if status >= 0 and self._uptime() >= 0:  # an orderly exit
                break
            if self._uptime() < 0:
                time.sleep(RESTART_PAUSE)
            report(
                f"the mount process exited with status {status}, after a failure or for an upgrade;"
                " starting a new one"
            )
        self._spare.close()
        is_abandoned = self._device >= 0 and (status < 0 or self._uptime() < 0)
        saved = self._save_changes() if is_abandoned else ""
        still_mounted = status != 0 and self._unmount()  # with status 0, it has unmounted
        if status < 0:
            status = 0 if self._stop_requested and self._device < 0 else 1
        if still_mounted and not self._stop_requested and status != EVICTED:
            cause = "no mount process started in time"
            if self._short_runs >= CRASH_LOOP and self._timed_out(RESTART_TIMEOUT):
                cause = f"{self._short_runs} mount processes in a row crashed within {STABLE:g} s"
            report(f"error: {cause}, so the mount has ended")
        if saved:
            self._outcome.set(f"the mount process has died, and {saved}")
            report(f"error: the mount process has died, and {saved}")
        if status == 0:
            self._outcome.set("")
        return status

    def _save_changes(self) -> str:
        """Have the installed release save the changes in the log; returns its message, if any."""
        if not os.fstat(self._handoff_log).st_size:
            return ""
        program = [sys.executable, "-P", "-m", "dfs.fuse.closing.salvage", str(self._handoff_log)]
        program += self._command[self._command.index("dfs.fuse") + 1 :]
        try:
            return subprocess.check_output(program, pass_fds=[self._handoff_log], text=True)  # noqa: S603 - our own module
        except (OSError, subprocess.CalledProcessError) as e:
            return f"its unsynced changes are lost, because they cannot be saved: {e}"

    def _refuse(self, error: ConfigError) -> None:
        """Report, as a mount process would, why none is started."""
        report(f"error: {error}")
        if self._ready >= 0:
            with contextlib.suppress(BrokenPipeError):  # the parent has stopped waiting
                os.write(self._ready, os.fsencode(f"error {error.code}: {error}\n"))

    def _waits_for_cluster(self) -> bool:
        """Whether the mount has been neither unmounted nor asked to end."""
        return self._device >= 0 and not (self._stop_requested or is_disconnected(self._device))

    def _timed_out(self, limit: float) -> bool:
        """Whether no process has served for `limit` seconds."""
        since = self._down_since
        return since is not None and time.monotonic() > since + limit

    # ------------------------------------------------------------------ processes

    def _run_child(self) -> int:
        """Run one mount process; returns its exit status, which is negative for a signal."""
        self._serving_since = None
        self._stop_sent = False
        self._exited.clear()
        self._child = self._call_spare() or self._start(self._spare, serves=True)
        while self._child and (status := self._status(self._child)) is None:
            if self._group_kill is not None:
                self._group_kill.keep_off()
            if self._reclaim is not None:
                self._reclaim.maintain()
            select.select(
                [self._woken, *(s.fileno() for s in self._sockets())], [], [], POLL_INTERVAL
            )
            self._receive()
            # A process that does not serve yet may first have to commit inherited changes.
            may_stop = self._uptime() >= 0 or self._device < 0
            if self._stop_requested and may_stop and not self._stop_sent:
                self._stop_sent = True
                self._signal(self._stop_signal)
            if self._device >= 0 and is_disconnected(self._device):
                self._end_barrier()
            if self._uptime() >= 0:
                self._while_serving()
            elif self._timed_out(START_TIMEOUT) and self._waits_for_cluster():
                self._down_since = time.monotonic()  # An outage has interrupted the recovery.
            elif self._timed_out(START_TIMEOUT):
                self._signal(signal.SIGKILL)
                self._given_up = True
        self._receive()
        if self._uptime() >= 0:
            self._short_runs = self._short_runs + 1 if self._uptime() < STABLE else 0
        if (self._uptime() >= 0 and self._short_runs < CRASH_LOOP) or self._down_since is None:
            self._down_since = time.monotonic()
        return status if self._child and status is not None else -signal.SIGKILL

    def _call_spare(self) -> int:
        """Tell the spare to serve; returns its process ID, or 0 if there is none."""
        spare = self._spare
        if spare.is_alive():
            called = spare.pid
            spare.pid = 0  # The called process forks the next spare, which sends LOADED.
            with contextlib.suppress(OSError):
                socket.send_fds(spare.calls, [b"s"], [self._device, self._session_file])
                return called
        spare.close()
        self._spare = SpareProcess()
        return 0

    def _start(self, spare: SpareProcess, *, serves: bool) -> int:
        """Start a process that serves at once or waits as `spare`; returns its ID, or 0."""
        passed = [self._handoff_log, self._child_socket.fileno(), self._device, self._session_file]
        passed += [spare.child_end.fileno()]
        ready = self._ready
        self._ready = -1
        options = ["--ready-fd", str(ready)] if ready >= 0 else []
        options.append(f"--held={':'.join(map(str, passed))}:{'serve' if serves else 'wait'}")
        try:
            child = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [*self._command[:-1], *options, self._command[-1]],
                pass_fds=[fd for fd in (*passed, ready) if fd >= 0],
            )
        except OSError as e:  # no memory, or the program is just being replaced
            report(f"cannot start a mount process: {e}")
            return 0
        finally:
            if ready >= 0:  # the reader must see EOF if the child dies
                os.close(ready)
        self._exited.pop(child.pid, None)
        child.returncode = 0  # `_status` reaps it, together with adopted spares
        return child.pid

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._child, number)

    def _while_serving(self) -> None:
        """Advance an upgrade, or replace a dead spare."""
        now = time.monotonic()
        if self._upgrade_requested:
            self._upgrade_requested = False
            if self._upgrade is not None:
                self._upgrade.close()
            self._upgrade = SpareProcess()
            self._upgrade_pid = self._start(self._upgrade, serves=False)
        if self._upgrade is not None:
            if self._upgrade.pid:  # The new release has loaded, so the old process can go.
                self._spare.close()
                self._spare = self._upgrade
                self._upgrade = None
                self._upgraded = True
                self._signal(signal.SIGUSR1)
            elif not self._upgrade_pid or self._status(self._upgrade_pid) is not None:
                self._upgrade.close()
                self._upgrade = None
                report("the installed version does not start, so the running mount process is kept")
        elif self._spare.is_alive() or not self._spare.pid:
            self._spare_due = now + SPARE_DELAY
        elif now > self._spare_due:
            self._spare.close()
            self._spare = SpareProcess()
            self._start(self._spare, serves=False)

    def _status(self, pid: int) -> int | None:
        """The exit status of a process whose main thread has ended, otherwise None.

        Its other threads may be blocked in the kernel until the next process answers a request.
        """
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                self._exited[ended[0]] = os.waitstatus_to_exitcode(ended[1])
        if pid in self._exited:
            return self._exited.pop(pid)
        try:
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:  # its former parent has reaped it
            return -signal.SIGKILL
        # The first field is the state (Z: zombie, X: dead), and the last one is the wait status.
        return os.waitstatus_to_exitcode(int(stat[-1])) if stat[0] in "ZX" else None

    # ------------------------------------------------------------------ messages

    def _sockets(self) -> list[socket.socket]:
        """The sockets on which a message is expected."""
        return [self._socket]

    def _on_serving(self) -> None:
        self._serving_since = time.monotonic()

    def _receive(self) -> None:
        with contextlib.suppress(BlockingIOError):
            while os.read(self._woken, 4096):
                pass
        while select.select([self._socket.fileno()], [], [], 0)[0]:
            message, descriptors, _, _ = socket.recv_fds(self._socket, 4096, MAX_QUEUED)
            if message[:1] == MOUNTED:
                self._device, self._device_number = descriptors[0], message[1:].decode()
            elif message == SESSION_FILE:
                self._session_file = descriptors[0]
            elif message == BARRIER:
                self._keep_barrier(descriptors)
            elif message == SERVING:
                self._on_serving()
            elif message == END:
                self._given_up = True
            elif message == TRUSTS_PAGES:
                self._trusts_pages = True
            elif message[:1] == LOADED:
                pid, call_socket = map(int, message[1:].split())
                new = self._upgrade
                (new if new and call_socket == new.child_end.fileno() else self._spare).loaded(pid)

    def _keep_barrier(self, descriptors: Sequence[int]) -> None:
        socket.send_fds(self._socket, [BARRIER], descriptors)
        for descriptor in descriptors:
            os.close(descriptor)

    def _end_barrier(self) -> None:
        """After `umount -f`, the kernel waits for the barrier, even if no process is running."""
        if barrier := queued_descriptors(self._child_socket.fileno(), remove=True):
            for descriptor in barrier:
                os.close(descriptor)
            self._signal(signal.SIGCONT)

    def _uptime(self) -> float:
        """Seconds since the current process began to serve; -1 before that."""
        return -1.0 if self._serving_since is None else time.monotonic() - self._serving_since

    def _drop_pages(self) -> None:
        held = self._handoff_log, self._device
        program = [sys.executable, "-P", "-m", "dfs.fuse.survive.abandoned_pages"]
        program += [*map(str, held), self._device_number]
        try:
            subprocess.run(program, pass_fds=held, check=True)  # noqa: S603 - our own module
        except (OSError, subprocess.CalledProcessError) as e:
            report(f"cannot drop the cached pages ({e}): stop the programs that use the mount")

    def _unmount(self) -> bool:
        """Unmount if the mount still exists; returns whether it did."""
        if self._device < 0:
            return False
        if self._trusts_pages and not is_disconnected(self._device):
            self._drop_pages()
        table = Path("/proc/self/mountinfo").read_text(errors="surrogateescape")
        still_mounted = is_mounted(self._device, self._device_number, self._command[-1], table)
        os.close(self._device)
        close_queued(self._child_socket.fileno())  # The unmount would wait for the barrier.
        if not still_mounted:
            return False
        tool = ["umount", "-c", "-i", "-l"] if os.geteuid() == 0 else ["fusermount3", "-u", "-z"]
        if has_block_device(self._device_number):
            tool.append("-f")  # It would wait for a killed process that cannot close the device.
        subprocess.run([*tool, "--", self._command[-1]], check=False)  # noqa: S603 - the system's own
        return True


def report(line: str) -> None:
    """Write a line to the mount's log."""
    sys.stderr.write(line + "\n")
    sys.stderr.flush()


def main(arguments: list[str]) -> int:
    """Supervise a mount with processes that each load the program; returns the exit status."""
    return MountSupervisor(arguments).run()
