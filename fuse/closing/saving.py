"""Saves the uncommitted changes of a mount that must end; see `dfs/client/saved/README.md`."""

import logging
import os
from pathlib import Path

import trio

from dfs.base.formatting import human_size
from dfs.client.filesystem import FileSystem
from dfs.client.hard.outage_watch import INTERVAL
from dfs.client.hard.outages import DEADLINE
from dfs.mounts.saved.applier import DataKey, start_applier
from dfs.mounts.saved.change_file import SavedHeader
from dfs.mounts.saved.directory import VARIABLE, SavedChanges, saved_directory
lazy from dfs.client.saved.changes import take_changes

log = logging.getLogger(__name__)

_ENDING = "the mount is ending, and its last changes are not in the cluster yet"


def saved_message(saved: SavedChanges, size: int) -> str:
    """Tell the user where changes of about this many bytes are, and what happens next."""
    return (
        f"{human_size(size)} of changes are saved in {saved.path}, and are applied when the cluster"
        " can take them: see `dfs saved-changes list`"
    )


class ChangeSaver:
    """Moves the changes of one mount to the local disk, and leaves them to another process."""

    def __init__(
        self,
        fs: FileSystem,
        cluster_file: Path,
        volume: str,
        mountpoint: str,
        key: DataKey,
        *,
        in_foreground: bool = False,
    ) -> None:
        """A mount `in_foreground` may be a container's main process, which soon gets SIGKILL."""
        self.in_foreground = in_foreground
        self.message = ""  # once changes are saved: where they are, and what happens next
        self.has_failed = False  # whether the last `save` has left changes in memory
        self._saved: SavedChanges | None = None
        self._fs = fs
        self._cluster_file = cluster_file
        self._key = key
        self._header = SavedHeader(
            cluster_file=os.fsencode(cluster_file),
            cluster_id=fs.session.cluster.get_map().cluster_id,
            volume=volume,
            volume_id=fs.session.volume,
            mountpoint=os.fsencode(mountpoint),
            encrypted=bool(key.key),
        )

    def save(self) -> bool:
        """Save the uncommitted changes, if any, and then end the session.

        Returns False if the disk refuses them. The file system then goes on committing. This blocks
        the event loop on purpose: no change may be accepted or sent between the two steps.
        """
        self.has_failed = False
        changes = take_changes(self._fs, _ENDING)
        if changes is None:
            return True
        directory = saved_directory()
        header = self._header._replace(saved_at=self._fs.session.cluster.clock.time_ns())
        try:
            with SavedChanges.creating(directory, header, changes, self._key.sealer()) as saved:
                self._fs.reintegrator.hand_over(_ENDING)
                self.message = saved_message(saved, changes.size)
        except OSError as e:
            if not self.message:
                problem = (
                    f"the changes cannot be saved either ({e.filename}: {e.strerror}), so process"
                    f" {os.getpid()} keeps them in memory and goes on committing: do not stop it"
                    f" or its machine; to let it end, make {directory} writable ({VARIABLE})"
                )
                log.error("%s", problem)  # noqa: TRY400 - the message has the cause
                self.has_failed = True
                return False
            log.warning("the saved changes may later count as a conflict: %s", e)
        log.warning("%s", self.message)
        self._saved = saved
        start_applier(saved, self._cluster_file, self._key)
        return True

    async def wait_for_applier(self) -> None:
        """Keep a container alive during a short outage, because the applier would end with it."""
        with trio.move_on_after(DEADLINE):
            while self._saved is not None and self._saved.is_kept():  # noqa: ASYNC110 - another process removes them
                await trio.sleep(INTERVAL)
