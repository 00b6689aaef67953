"""Holder: the small process of a mount that outlives the one which serves it.

`python -m fuse --survive ...` is this.  It keeps /dev/fuse open, so the kernel sees no end of the
mount, and the slate (`dfs.fuse.survive.handoff_log`).  It starts the process that serves, and has another one go
on when that was killed.  If none serves for `RESTART_TIMEOUT` seconds the mount ends: by then others may
have the volume, and nobody shall wait for ever.  It ends with a process that ends in order, with
its status.

SIGTERM and SIGINT are for the process that serves.  If that was killed, the next one commits what
it has left before it ends; so it does if the mount was gone already.  SIGUSR1 has a process of the
version that is installed now go on, once that is loaded: if it cannot be, all stays as it is.

Most of what a start takes is loading the program.  So each process that serves has first made a
copy of itself, a *spare* (`dfs.fuse.survive.spares`), which waits to be called.

If the holder is killed, so are all of them, and the mount is as dead as any.

Only the standard library and `dfs.system.linux` are imported, and nothing on the mount is ever touched.
"""

import contextlib
import ctypes
import os
import re
import select
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from dfs.system import linux

RESTART_TIMEOUT = 15.0  # seconds without a process that serves
LOOK = 1.0  # seconds between looks whether its main thread is gone and others are not
PAUSE = 0.3  # seconds before another one is started that did not come to serve
STABLE = 1.0  # seconds; who served for less was perhaps ended by what he was asked
ATTEMPTS = 10  # of that kind in a row that count as service
AGAIN = 60.0  # seconds after which another spare is made if one has died

# What processes tell; with the first comes the device, with the second a file whose lock says that
# the mount lives (`dfs.fuse.session_files`), with the last the number of a spare that is loaded.
MOUNTED, SESSION_FILE, SERVING, END, LOADED = b"m", b"t", b"s", b"e", b"l"
NAME = b"dfs-serves"  # of the process that does, as `ps` shows it
ENDING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
_SUBREAPER = 36  # of prctl(2): who is left by his parent becomes our child


def command(arguments: list[str]) -> tuple[list[str], int]:
    """How to start the process that serves, without its `--ready-fd`, and that; -1: none."""
    *options, mountpoint = arguments
    ready = -1
    if "--ready-fd" in options:
        at = options.index("--ready-fd")
        ready = int(options[at + 1])
        del options[at : at + 2]
    mountpoint = os.path.realpath(mountpoint)
    return [sys.executable, "-P", "-m", "dfs.fuse", *options, mountpoint], ready


def is_mounted(device: int, number: str, point: str, table: str) -> bool:
    """Whether a file system is mounted, by its number in the `table` /proc/self/mountinfo.

    Once it is gone another one may have that number, at once.  So when the kernel has closed
    `device`, only one at its own place counts: that was cut off.
    """
    lines = [line.split(" ") for line in table.split("\n") if line]
    points = [line[4] for line in lines if line[2] == number]
    asked = select.poll()
    asked.register(device, 0)
    if any(events & select.POLLERR for _, events in asked.poll(0)):
        escaped = re.sub(r"[ \t\n\\]", lambda found: f"\\{ord(found[0]):03o}", point)
        return escaped in points
    return bool(points)


class SpareProcess:
    """A process that is loaded, or about to be, and waits to be called."""

    def __init__(self) -> None:
        """There is none yet."""
        self.pid = 0  # 0: not loaded yet
        self.calls, self.theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._life = -1  # readable when it is over

    def loaded(self, pid: int) -> None:
        """It waits."""
        if self._life >= 0:
            os.close(self._life)
        self.pid, self._life = pid, -1
        with contextlib.suppress(OSError):  # it is dead already
            self._life = linux.pidfd_open(pid)

    def lives(self) -> bool:
        """Whether it can be called."""
        return self._life >= 0 and not select.select([self._life], [], [], 0)[0]

    def close(self) -> None:
        """Whoever waits there ends."""
        self.calls.close()
        self.theirs.close()
        if self._life >= 0:
            os.close(self._life)
            self._life = -1


class MountSupervisor:
    """One mount; `run` returns the exit status."""

    def __init__(self, arguments: list[str]) -> None:
        """Nothing is started."""
        self._command, self._ready = command(arguments)
        self._slate = linux.memfd_create("dfs-slate")
        self._ours, self._theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._device = self._trace = -1
        self._where = ""  # the mount, as in /proc/self/mountinfo
        self._child = 0  # the process that serves, or is about to
        self._ended: dict[int, int] = {}  # status of children of ours
        self._spare = SpareProcess()
        self._next: SpareProcess | None = None  # of the version that is installed now
        self._starts_next = 0  # its process
        self._spare_due = 0.0  # when a spare that has died is replaced
        self._to_end = self._to_renew = self._told = False
        self._given_up = False
        self._serves_since: float | None = None
        self._missed_since: float | None = None  # when the last one ended that served
        self._short = 0  # how many in a row served for a moment only
        ctypes.CDLL(None).prctl(_SUBREAPER, 1)
        self._woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        for number in (signal.SIGCHLD, signal.SIGUSR1, *ENDING):
            signal.signal(number, self._hear_signal)

    def _hear_signal(self, number: int, _frame: object) -> None:
        self._to_end = self._to_end or number in ENDING
        self._to_renew = self._to_renew or number == signal.SIGUSR1

    def run(self) -> int:
        """Until the mount is over."""
        while True:
            status = self._serve()
            if self._given_up or self._late() or self._device < 0:
                break
            if status >= 0 and self._served() >= 0:  # it unmounts what it can
                break
            if self._served() < 0:
                time.sleep(PAUSE)
            self._say(
                f"the mount process exited with status {status}, after a failure or for an upgrade;"
                " starting a new one"
            )
        self._spare.close()
        left = status != 0 and self._unmount()  # who ends in order has done that
        if status < 0:
            status = 0 if self._to_end and self._device < 0 else 1
        if left and not self._to_end:
            self._say("error: no mount process started in time, so the mount has ended")
        return status

    @staticmethod
    def _say(line: str) -> None:
        sys.stderr.write(line + "\n")
        sys.stderr.flush()

    def _late(self) -> bool:
        """Whether nobody has served for too long."""
        return (
            self._missed_since is not None
            and time.monotonic() > self._missed_since + RESTART_TIMEOUT
        )

    # ------------------------------------------------------------------ processes

    def _serve(self) -> int:
        """Have a process serve and wait for its end; its status, below 0 for a signal."""
        self._serves_since, self._told = None, False
        self._ended.clear()
        self._child = self._call() or self._start(self._spare, serves=True)
        while self._child and (status := self._status(self._child)) is None:
            select.select([self._ours.fileno(), self._woken], [], [], LOOK)
            self._hear()
            # Who has not come to serve may have to commit first what another one left.
            if self._to_end and not self._told and (self._served() >= 0 or self._device < 0):
                self._told = True
                self._signal(signal.SIGTERM)
            if self._served() >= 0:
                self._see_to_spare()
            elif self._late():
                self._signal(signal.SIGKILL)
                self._given_up = True
        self._hear()
        if self._served() >= 0:
            self._short = self._short + 1 if self._served() < STABLE else 0
        if (self._served() >= 0 and self._short < ATTEMPTS) or self._missed_since is None:
            self._missed_since = time.monotonic()
        return status if self._child and status is not None else -signal.SIGKILL

    def _call(self) -> int:
        """Have the spare serve; its number, or 0 if there is none."""
        spare = self._spare
        if spare.lives():
            called, spare.pid = spare.pid, 0
            with contextlib.suppress(OSError):
                socket.send_fds(spare.calls, [b"s"], [self._device, self._trace])
                return called
        spare.close()
        self._spare = SpareProcess()
        return 0

    def _start(self, spare: SpareProcess, *, serves: bool) -> int:
        """Start a process that makes spares, and serves at once or when it is called; 0: cannot."""
        passed = [self._slate, self._theirs.fileno(), self._device, self._trace]
        passed += [spare.theirs.fileno()]
        ready, self._ready = self._ready, -1
        options = ["--ready-fd", str(ready)] if ready >= 0 else []
        options.append(f"--held={':'.join(map(str, passed))}:{'serve' if serves else 'wait'}")
        try:
            child = subprocess.Popen(  # noqa: S603 - our own interpreter and module
                [*self._command[:-1], *options, self._command[-1]],
                pass_fds=[fd for fd in (*passed, ready) if fd >= 0],
            )
        except OSError as e:  # no memory, or the program is just being replaced
            self._say(f"cannot start a mount process: {e}")
            return 0
        finally:
            if ready >= 0:  # whoever waits there shall learn of its end
                os.close(ready)
        self._ended.pop(child.pid, None)
        child.returncode = 0  # we wait for it ourselves, as for those that it leaves to us
        return child.pid

    def _signal(self, number: int) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(self._child, number)

    def _see_to_spare(self) -> None:
        """Make another one if it has died, or for a new version."""
        now = time.monotonic()
        if self._to_renew:
            self._to_renew = False
            if self._next is not None:
                self._next.close()
            self._next = SpareProcess()
            self._starts_next = self._start(self._next, serves=False)
        if self._next is not None:
            if self._next.pid:
                self._spare.close()
                self._spare, self._next = self._next, None
                self._signal(signal.SIGUSR1)
            elif not self._starts_next or self._status(self._starts_next) is not None:
                self._next.close()
                self._next = None
                self._say(
                    "the installed version does not start, so the running mount process is kept"
                )
        elif self._spare.lives() or not self._spare.pid:
            self._spare_due = now + AGAIN
        elif now > self._spare_due:
            self._spare.close()
            self._spare = SpareProcess()
            self._start(self._spare, serves=False)

    def _status(self, pid: int) -> int | None:
        """Its status if it has ended, or if only threads are left that hang in the kernel.

        They wait for somebody who waits for an answer, which the next process gives.
        """
        with contextlib.suppress(ChildProcessError):
            while (ended := os.waitpid(-1, os.WNOHANG))[0]:
                self._ended[ended[0]] = os.waitstatus_to_exitcode(ended[1])
        if pid in self._ended:
            return self._ended.pop(pid)
        try:
            stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        except OSError:  # it was left to us and is gone
            return -signal.SIGKILL
        return os.waitstatus_to_exitcode(int(stat[-1])) if stat[0] in "ZX" else None

    # ------------------------------------------------------------------ what is told

    def _hear(self) -> None:
        """Take what processes tell."""
        with contextlib.suppress(BlockingIOError):
            while os.read(self._woken, 4096):
                pass
        while select.select([self._ours.fileno()], [], [], 0)[0]:
            said, descriptors, _, _ = socket.recv_fds(self._ours, 4096, 1)
            if said[:1] == MOUNTED:
                self._device, self._where = descriptors[0], said[1:].decode()
            elif said == SESSION_FILE:
                self._trace = descriptors[0]
            elif said == SERVING:
                self._serves_since = time.monotonic()
            elif said == END:
                self._given_up = True
            elif said[:1] == LOADED:
                pid, makes = map(int, said[1:].split())
                renewed = self._next is not None and makes == self._next.theirs.fileno()
                (self._next if renewed and self._next else self._spare).loaded(pid)

    def _served(self) -> float:
        """Seconds for which the process has served; -1 before that."""
        return -1.0 if self._serves_since is None else time.monotonic() - self._serves_since

    def _unmount(self) -> bool:
        """End what is still mounted; whether there was something."""
        if self._device < 0:
            return False
        table = Path("/proc/self/mountinfo").read_text(errors="surrogateescape")
        left = is_mounted(self._device, self._where, self._command[-1], table)
        os.close(self._device)
        if not left:
            return False
        tool = ["umount", "-c", "-i", "-l"] if os.geteuid() == 0 else ["fusermount3", "-u", "-z"]
        subprocess.run([*tool, "--", self._command[-1]], check=False)  # noqa: S603 - the system's own
        return True


def main(arguments: list[str]) -> int:
    """Hold the mount that these arguments of `python -m fuse` describe."""
    if "--daemon" in arguments:
        sys.stderr.write("error: --daemon and --survive exclude each other\n")
        return 2
    return MountSupervisor(arguments).run()
