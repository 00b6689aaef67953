"""Lets a mount that is restarted after a crash remain the same client.

The mount service and systemd give such a mount to the programs of the dead one. If it were a new
client, it would escape an eviction, a fence, or the loss of an exclusive volume that happened while
no process could learn of it. The owner of the note deletes it when those programs have stopped.

The file has one byte for the `_State`, the journal entry of the client's admission, a space, and
the name of its sessions. Only the first byte changes.
"""

import logging
import os
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING

from dfs.disk.sharedfile import replace_file
from dfs.errors import ConfigError
from dfs.mounts.eviction_note import NOTE_VARIABLE
from dfs.system.vfs import pathcheck
from dfs.volume.grants.evictions import self_eviction

if TYPE_CHECKING:
    from dfs.client.session.recovery import SessionRecovery
    from dfs.client.session.session import Session

log = logging.getLogger(__name__)

VARIABLE = "DFS_CLIENT_NOTE"  # gives a mount process the file's path
SUFFIX = ".client"  # of the mount service's file, which is beside its eviction note


class _State(StrEnum):
    """Whether the programs of a dead mount may continue on a new one."""

    FREE = "-"  # They may.
    LOCKED = "L"  # They would rely on locks that other clients can take.
    FENCED = "F"  # They have lost a conflict, although the cluster would admit the client.


_REFUSALS = {
    _State.LOCKED: "the previous mount ended while programs held file locks, which are lost",
    _State.FENCED: "the previous mount was fenced",
}


def _path() -> Path | None:
    if path := os.environ.get(VARIABLE):
        return Path(path)
    # The path is derived, because an upgraded mount keeps the variables of its first release.
    eviction_note = os.environ.get(NOTE_VARIABLE)
    return Path(eviction_note).with_suffix(SUFFIX) if eviction_note else None


def continue_noted_client(recovery: "SessionRecovery") -> None:
    """Make the next session one of the noted client, if there is one.

    Raises `Fenced` if the programs of that client must not continue, and `ConfigError`.
    """
    path = _path()
    if path is None or not pathcheck.exists(path):
        return
    try:
        note = path.read_text(encoding="utf-8")
        state = _State(note[:1] or _State.FENCED)
        since, _, recovery.client_name = note[1:].partition(" ")
        recovery.since = int(since or 0)
    except (OSError, ValueError) as e:
        raise ConfigError(
            f"cannot read {path}, which identifies the previous mount ({e}): stop the programs that"
            " used it, and delete the file"
        ) from e
    if state in _REFUSALS:
        delete = f", delete {path}" if VARIABLE in os.environ else ""
        raise self_eviction(f"{_REFUSALS[state]}: stop its programs{delete}, and mount again")


def keep_client_note(session: "Session", *, read_only: bool) -> None:
    """Write the note before any program uses the mount, and keep it current.

    Raises `ConfigError`.
    """
    path = _path()
    if path is None:
        return
    try:
        if not pathcheck.exists(path):
            note = f"{_State.FREE}{session.admitted_at} {session.name}"
            replace_file(path, note.encode(), secret=True)
        if path.read_text(encoding="utf-8").partition(" ")[2] != session.name:
            return  # This mount is fenced, and the note is that of its replacement.
        first_byte = _StateByte(path)
    except (OSError, ValueError) as e:
        raise ConfigError(
            f"cannot write {path}, without which a restart of the mount is unsafe ({e}): free space"
            " in its directory"
        ) from e

    def note_holding(holding: bool) -> None:
        first_byte.set(_State.LOCKED if holding else _State.FREE)

    def note_conflict(_discard: bool, _inos: set[int]) -> None:
        if session.fence_reason:
            first_byte.set(_State.FENCED)

    session.on_fenced(note_conflict)
    if not read_only:  # The kernel keeps the locks of an exclusive mount, which never reports any.
        session.locks.watch_holding(note_holding)


class _StateByte:
    """The first byte of the note, which stays open until the process ends."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_RDWR)
        self._state = _State(os.pread(self._fd, 1, 0).decode() or _State.FENCED)

    def set(self, state: _State) -> None:
        if self._state in (state, _State.FENCED):
            return
        self._state = state
        try:
            os.pwrite(self._fd, state.encode(), 0)
        except OSError as e:
            log.warning("this mount will not be restarted, because its note is unwritable: %s", e)
            self._state = _State.FENCED
            os.ftruncate(self._fd, 0)  # This needs no space, and an empty note counts as fenced.
