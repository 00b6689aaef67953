"""Lets a mount that is restarted after a crash remain the same client.

The mount service and systemd give such a mount to the programs of the dead one. If it were a new
client, it would escape an eviction, a fence, or the loss of an exclusive volume that happened while
no process could learn of it. The owner of the note deletes it when those programs have stopped.

The file has the journal entry of the client's admission, a space, and the name of its sessions.
For systemd, a mount that is fenced after a conflict empties it, because the cluster would admit it.
"""

import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING

from dfs.admin.eviction_note import NOTE_VARIABLE
from dfs.admin.sharedfile import replace_file
from dfs.errors import ConfigError
from dfs.volume.evictions import self_eviction

if TYPE_CHECKING:
    from dfs.client.session.recovery import SessionRecovery

log = logging.getLogger(__name__)

VARIABLE = "DFS_CLIENT_NOTE"  # gives a mount process the file's path
SUFFIX = ".client"  # of the mount service's file, which is beside its eviction note


def _path() -> Path | None:
    if path := os.environ.get(VARIABLE):
        return Path(path)
    # The path is derived, because an upgraded mount keeps the variables of its first release.
    eviction_note = os.environ.get(NOTE_VARIABLE)
    return Path(eviction_note).with_suffix(SUFFIX) if eviction_note else None


def continue_noted_client(recovery: "SessionRecovery") -> None:
    """Make the next session one of the noted client, if there is one.

    Raises `Fenced` if that client was fenced after a conflict, and `ConfigError`.
    """
    path = _path()
    if path is None or not path.exists():
        return
    try:
        note = path.read_text(encoding="utf-8")
        if not note:
            raise self_eviction("the previous mount was fenced: stop its programs, and mount again")
        since, _, recovery.client_name = note.partition(" ")
        recovery.since = int(since)
    except (OSError, ValueError) as e:
        raise ConfigError(
            f"cannot read {path}, which identifies the previous mount ({e}): stop the programs that"
            " used it, and delete the file"
        ) from e


def note_client(session_name: str, since: int) -> None:
    """Write the note before any program uses the mount, unless it exists. Raises `ConfigError`."""
    path = _path()
    if path is None or path.exists():
        return
    try:
        replace_file(path, f"{since} {session_name}".encode(), secret=True)
    except OSError as e:
        raise ConfigError(
            f"cannot write {path}, without which a restart of the mount is unsafe ({e.strerror}):"
            " free space in its directory"
        ) from e


def note_conflict(fence_reason: str) -> None:
    """Keep systemd from restarting a mount that is fenced. The mount service has a `FenceNote`."""
    if fence_reason and (path := os.environ.get(VARIABLE)):
        try:
            os.truncate(path, 0)
        except OSError as e:
            log.warning("systemd may restart this fenced mount if it is killed: %s", e)
