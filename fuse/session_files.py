"""Session files, by which a new mount finds and ends the sessions of dead mounts on this machine.

Each mount process creates a file VOLUME@XXXXXXXX.session in a shared directory, and holds an flock
on it for life. The file contains the machine's boot ID and the nonces of the process's sessions,
the newest last. If a file of the current boot can be locked, its process is dead, even if it ran in
another container. A file of another boot may belong to another machine, so its sessions are left to
time out.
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
from dfs.system.vfs import pathcheck

log = logging.getLogger(__name__)

MAGIC = "dfs-session 1"
NONCES_PER_PROCESS = 4  # a process may have died while it opened its next session
MAX_PREDECESSORS = 16  # the most that a leader accepts
RETENTION_NS = 2 * 86400 * 10**9  # for files of another boot
_BOOT = Path("/proc/sys/kernel/random/boot_id")


class SessionFiles(SessionRecovery):
    """The session file of this process, and those of dead processes until their sessions end.

    This is a context manager. After an error it leaves the file, since a session may still be open.
    """

    def __init__(
        self, directory: Path, volume: str, now: int, inherited: tuple[Path, int] | None = None
    ) -> None:
        """Lock the files of dead processes and create a new one; raise `OSError` on failure.

        `now` is in ns. With `--survive`, `inherited` is the file of the previous process together
        with the descriptor that has kept it locked.
        """
        self._now = now
        self._boot = _BOOT.read_text().strip()
        self._dead: list[tuple[Path, int]] = []  # files and the descriptors that lock them
        directory.mkdir(parents=True, exist_ok=True)
        stem = quote(volume, safe="")
        found = [
            self._lock_if_dead(path)
            for path in sorted(pathcheck.matching(directory, f"{stem}@*.session"))
        ]
        self.predecessors = tuple(
            nonce for nonces in found for nonce in nonces[-NONCES_PER_PROCESS:]
        )[-MAX_PREDECESSORS:]
        self.own_file = inherited or self._begin(
            directory / f"{stem}@{secrets.token_hex(4)}.session"
        )
        self._path, self._file = self.own_file

    def _begin(self, path: Path) -> tuple[Path, int]:
        new = path.with_suffix(".new")  # other processes ignore it until it is locked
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

    def _lock_if_dead(self, path: Path) -> list[bytes]:
        """Lock the file of a dead process and return its nonces; return none for any other file."""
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
                pass  # its process is alive
            except (OSError, ValueError) as e:
                log.info("%s has no usable record of the previous mount: %s", path, e)
        return []

    def before_open(self, nonce: bytes) -> None:
        """Record the nonce of a session that is about to be opened."""
        try:
            os.write(self._file, f"{nonce.hex()}\n".encode())
        except OSError as e:
            log.warning("a mount after a crash will have to wait for 15 s: %s: %s", self._path, e)

    def after_open(self, outcomes: Sequence[LastCommit]) -> None:
        """Delete the dead processes' files, because the leader has ended their sessions."""
        super().after_open(outcomes)
        self._release(forget=True)

    def _release(self, *, forget: bool) -> None:
        for path, file in self._dead:
            if forget:
                path.unlink(missing_ok=True)
            os.close(file)
        self._dead.clear()

    def __enter__(self) -> SessionFiles:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, _e: BaseException | None, _t: TracebackType | None
    ) -> None:
        """Close all files, and delete this process's file unless there was an error."""
        self._release(forget=False)
        if kind is None:
            self._path.unlink(missing_ok=True)
        os.close(self._file)


def session_files(
    directory: str | None, volume: str, inherited: tuple[Path, int] | None = None
) -> contextlib.AbstractContextManager[SessionRecovery]:
    """Return the volume's session files in `directory`, or a recovery that does nothing."""
    if directory is not None:
        try:
            return SessionFiles(Path(directory), volume, SystemClock().time_ns(), inherited)
        except OSError as e:
            log.warning("a mount after a crash will have to wait for 15 s: %s", e)
    return contextlib.nullcontext(SessionRecovery())
