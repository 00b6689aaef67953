"""Lineage: how a mount finds the sessions of mounts that died here, whose place it takes.

Each mount process has a file VOLUME@XXXXXXXX.session in a directory that it shares with others,
and locks it for as long as it lives (flock).  The file has the boot of the machine and the nonces
of the process's sessions, the newest last.  Who gets the lock of a file that was written in the
present boot knows that its process is dead, also if that was in another container.  Files of
another boot may be those of another machine, so their sessions are left to fall silent.
"""

import contextlib
import fcntl
import logging
import os
import secrets
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType
from urllib.parse import quote

from dfs.base.clock import SystemClock
from dfs.client.session.recovery import LastCommit, SessionRecovery

log = logging.getLogger(__name__)

MAGIC = "dfs-session 1"
NONCES_PER_PROCESS = 4  # of one process: it may have died while it opened the next session
MAX_PREDECESSORS = 16  # that a home takes
RETENTION_NS = 2 * 86400 * 10**9  # ns that a file of another boot may be of use to somebody
_BOOT = Path("/proc/sys/kernel/random/boot_id")


class SessionFiles(SessionRecovery):
    """The file of this process, and those of the dead until their sessions have ended.

    A context manager: what is left after an error tells the next mount that something may be open.
    """

    def __init__(
        self, directory: Path, volume: str, now: int, trace: tuple[Path, int] | None = None
    ) -> None:
        """Look for the dead, and leave a trace; `now` in ns.  Raises `OSError`.

        `trace`: the file of the process before, and a descriptor that has locked it all the time.
        """
        self._now = now
        self._boot = _BOOT.read_text().strip()
        self._dead: list[tuple[Path, int]] = []  # and the descriptors that lock them
        directory.mkdir(parents=True, exist_ok=True)
        stem = quote(volume, safe="")
        found = [self._claim(path) for path in sorted(directory.glob(f"{stem}@*.session"))]
        self.predecessors = tuple(
            nonce for nonces in found for nonce in nonces[-NONCES_PER_PROCESS:]
        )[-MAX_PREDECESSORS:]
        self.own_file = trace or self._begin(directory / f"{stem}@{secrets.token_hex(4)}.session")
        self._path, self._file = self.own_file

    def _begin(self, path: Path) -> tuple[Path, int]:
        new = path.with_suffix(".new")  # nobody looks at it before it is locked
        file = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, 0o600)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            os.write(file, f"{MAGIC} {self._boot}\n".encode())
            new.rename(path)
        except OSError:
            new.unlink(missing_ok=True)
            os.close(file)
            raise
        return path, file

    def _claim(self, path: Path) -> list[bytes]:
        """The nonces of a process, if it is dead, and nobody else was faster."""
        with contextlib.ExitStack() as stack:
            try:
                file = os.open(path, os.O_RDWR)
                stack.callback(os.close, file)
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                if os.fstat(file).st_nlink == 0:
                    return []
                head, *nonces = os.pread(file, 1 << 20, 0).decode().splitlines()
                if head == f"{MAGIC} {self._boot}":
                    found = [bytes.fromhex(nonce) for nonce in nonces]
                    stack.pop_all()
                    self._dead.append((path, file))
                    return found
                if self._now - os.fstat(file).st_mtime_ns > RETENTION_NS:
                    path.unlink()
            except BlockingIOError:
                pass  # it lives
            except (OSError, ValueError) as e:
                log.info("%s has no usable record of the previous mount: %s", path, e)
        return []

    def before_open(self, nonce: bytes) -> None:
        """Leave the nonce to whoever comes next."""
        try:
            os.write(self._file, f"{nonce.hex()}\n".encode())
        except OSError as e:
            log.warning("a mount after a crash will have to wait for 15 s: %s: %s", self._path, e)

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        """The dead have no sessions any more."""
        super().after_open(outcomes)
        self._release(forget=True)

    def _release(self, *, forget: bool) -> None:
        for path, file in self._dead:
            if forget:
                path.unlink(missing_ok=True)
            os.close(file)
        self._dead.clear()

    def __enter__(self) -> "SessionFiles":
        """Nothing more to do."""
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _e: BaseException | None, _t: TracebackType | None
    ) -> None:
        """The process has no session any more, unless an error keeps us from knowing that."""
        self._release(forget=False)
        if kind is None:
            self._path.unlink(missing_ok=True)
        os.close(self._file)


def session_files(
    directory: str | None, volume: str, trace: tuple[Path, int] | None = None
) -> contextlib.AbstractContextManager[SessionRecovery]:
    """The lineage of a volume's mounts that share a directory; none without one."""
    if directory is not None:
        try:
            return SessionFiles(Path(directory), volume, SystemClock().time_ns(), trace)
        except OSError as e:
            log.warning("a mount after a crash will have to wait for 15 s: %s", e)
    return contextlib.nullcontext(SessionRecovery())
