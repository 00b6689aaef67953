"""Saves the changes in a handoff log that no mount process can commit.

A successor does that before it reports them as lost. As a program, this module does it for a
supervisor that gives a mount up. Its arguments are the descriptor of the log, and those of
`python -m fuse`. It prints what has become of the changes, unless there are none.
"""

import logging
import os
import sys
from pathlib import Path

from dfs.base.clock import SystemClock
from dfs.client.connect import ClusterRef
from dfs.errors import DfsError
from dfs.fuse.arguments import MountArguments, parse
from dfs.fuse.closing.saving import saved_message
from dfs.fuse.survive.handoff_log import HandoffLog
from dfs.fuse.survive.key_log import LoggedKey
from dfs.mounts.saved.applier import DataKey, start_applier
from dfs.mounts.saved.change_file import SavedHeader
from dfs.mounts.saved.directory import SavedChanges, saved_directory
lazy from dfs.fuse.survive.log_export import export_changes

log = logging.getLogger(__name__)


def save_logged(handoff: HandoffLog, arguments: MountArguments, *, has_conflict: bool) -> str:
    """Save the changes for another process. Return the message for the user, or "" for none."""
    now = SystemClock().time_ns()
    exported = export_changes(handoff, now, exclusive=arguments.exclusive)
    if exported is None:
        return ""
    volume_id, changes = exported
    if has_conflict:
        changes = changes._replace(stranded=changes.stranded._replace(has_conflict=True))
    key = DataKey(LoggedKey(handoff).get(volume_id) or b"")
    cluster_file = Path(arguments.cluster)
    try:
        header = SavedHeader(
            cluster_file=os.fsencode(cluster_file),
            cluster_id=ClusterRef.load(cluster_file).cluster_id,
            volume=arguments.volume,
            volume_id=volume_id,
            mountpoint=os.fsencode(arguments.block_target or arguments.mountpoint),
            encrypted=bool(key.key),
            saved_at=now,
        )
        with SavedChanges.creating(saved_directory(), header, changes, key.sealer()) as saved:
            message = saved_message(saved, changes.size)
    except (DfsError, OSError) as e:
        return f"its unsynced changes are lost, because they cannot be saved: {e}"
    start_applier(saved, cluster_file, key)
    return message


def keep_copies(handoff: HandoffLog, arguments: MountArguments) -> None:
    """Have the files of a recovery that has failed copied to `/lost+found`, if there is one."""
    if not arguments.image and (message := save_logged(handoff, arguments, has_conflict=True)):
        log.warning("the previous mount process has died, and %s", message)


if __name__ == "__main__":
    _, descriptor, *words = sys.argv
    sys.stdout.write(save_logged(HandoffLog(int(descriptor)), parse(words), has_conflict=False))
