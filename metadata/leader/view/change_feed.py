"""Serves `vol.changes`, with which `dfs watch` reads the journal without a session.

The leader keeps nothing for a particular reader. A reader therefore cannot delay the purge of
orphans, a lease, a rollback or the deletion of the volume. The first reader marks the volume as
watched, after which its replicas keep entries for a fixed time (`../checkpoints/trimming.py`).
"""

from contextlib import suppress

from dfs.base.ids import NO_SESSION
from dfs.errors import DiskFull
from dfs.metadata.leader.commit.requests import NoteWatch
from dfs.metadata.leader.deletion import deleted
from dfs.metadata.leader.replica import VolumeReplica
from dfs.volume import entries
from dfs.volume.watching import WATCHED
from dfs.wire.methods.watch_rpc import ChangesReply, CheckpointTree


async def read_changes(replica: VolumeReplica, have: int, stamp: int, wait: float) -> ChangesReply:
    """Return the reply, after waiting up to `wait` seconds for an entry after `have`."""
    term = replica.current_term()
    core = term.core
    if WATCHED not in core.params and core.deletion is None:
        with suppress(DiskFull):  # Full disks keep nothing, and the next request tries again.
            await term.execute(NoteWatch())
    if have == core.seq and wait:
        await replica.wait_for_entry(NO_SESSION, wait)
    # Chosen entries are final. Only a statement about the end of the journal needs a majority.
    if term.ended or not 0 <= have < core.seq:
        await term.confirm_leadership()
    if core.deletion is not None:
        raise deleted(core.params, core.deletion)
    follows = 0 <= have <= core.seq and (not stamp or _has_entry(replica, have, stamp))
    found = replica.stored_entries(have, core.seq) if follows else None
    return ChangesReply(
        seq=core.seq,
        entries=found,
        base=replica.journal.base,
        checkpoint=CheckpointTree(core.covered, core.root),
        salt=core.params["salt"],
        leader=replica.number,
    )


def _has_entry(replica: VolumeReplica, seq: int, stamp: int) -> bool:
    """Whether the reader's last entry is from this journal, and not from another or from a fork."""
    found = replica.stored_entries(seq - 1, seq)
    return bool(found and entries.has_stamp(found[0][1], stamp))
