"""Taking the uncommitted changes out of a file system, and putting them into another one."""

from collections.abc import Iterable
from typing import NamedTuple

from dfs.base.codec import Buffer
from dfs.client.data.openfile import OpenFile
from dfs.client.data.writing.write_failures import UNKNOWN_VERSION, CommitInDoubt, WriteFate
from dfs.client.filesystem import FileSystem
from dfs.client.reintegration.merge import find_inode
from dfs.client.session.commit.commit_trace import CommitTrace
from dfs.client.session.commit.stranded import StrandedChanges
from dfs.client.session.state import timeline_of
from dfs.volume.fsck.inode_names import Link
from dfs.volume.items import Inode
from dfs.volume.localtxn import LocalTxn
from dfs.volume.trees.node import Missing
from dfs.volume.view import View


class SavedWrite(NamedTuple):
    """Buffered bytes of a file. They overlap no others, unless they are `from_log`."""

    offset: int
    data: Buffer
    was_sent: bool  # in the file's `SavedCommit`


class SavedCommit(NamedTuple):
    """A commit of buffered writes that got no reply; see `CommitTrace`."""

    nonce: bytes
    number: int
    position: int
    committed: bool | None
    has_appends: bool


class SavedFile(NamedTuple):
    """A file with buffered writes; see `OpenFile`."""

    ino: int
    mtime: int
    append_start: int
    last_inode: bytes | None
    commit: SavedCommit | None
    writes: list[SavedWrite]


class UnsyncedChanges(NamedTuple):
    """All that a reintegration in another process needs."""

    client_name: str
    admitted_at: int  # see `SessionRecovery.since`
    exclusive: bool
    timeline: int
    stranded: StrandedChanges
    files: list[SavedFile]
    # The changed inodes and the directories above them, with their places as far as they are known.
    inodes: dict[int, Link | None]
    # They come from a handoff log, and have no view yet; see `dfs.client.saved.rebasing`. Each
    # operation has the number of the first commit that contains it, and the writes can overlap.
    from_log: bool = False

    @property
    def size(self) -> int:
        """The approximate bytes of the changes."""
        chunks = (part for parts in self.stranded.retained.values() for part in parts)
        writes = (write.data for file in self.files for write in file.writes)
        return sum(map(len, (*chunks, *writes))) + sum(op.size for op in self.stranded.operations)


def take_changes(fs: FileSystem, why: str) -> UnsyncedChanges | None:
    """Lose the session, and return its uncommitted changes, or None if there are none.

    The result holds until the next `await`. The caller saves it and calls `Reintegrator.hand_over`
    before that, or else the file system goes on to reintegrate the changes itself.
    """
    session = fs.session
    if not (session.has_pending or session.stranded or fs.files.dirty.files):
        return None
    unapplied = fs.reintegrator.strand(why)
    if unapplied is None or not (unapplied.stranded.operations or unapplied.files):
        return None
    stranded, files = unapplied
    if any(_is_overtaken(stranded.view, file) for file in files):
        stranded = stranded._replace(has_conflict=True)
    changed = {int.from_bytes(key[:8]) for op in stranded.operations for key in op.txn.changes}
    return UnsyncedChanges(
        client_name=session.name,
        admitted_at=session.admitted_at,
        exclusive=session.exclusive,
        timeline=timeline_of(session.params),
        stranded=stranded,
        files=[_take_file(fs, file) for file in files],
        inodes=_with_ancestors(fs, stranded.view, changed.union(file.ino for file in files)),
    )


def _cached_inode(view: View, ino: int) -> Inode | None:
    try:
        return find_inode(LocalTxn(view), ino)
    except Missing:
        return None


def _is_overtaken(view: View, file: OpenFile) -> bool:
    """Whether the view already has another client's change on which the writes must not land."""
    base = file.failures.base_version
    if file.failures.fate is WriteFate.COMMIT or file.only_appends or base == UNKNOWN_VERSION:
        return False
    inode = _cached_inode(view, file.ino)
    return inode is not None and inode.dataver != base


def _take_file(fs: FileSystem, file: OpenFile) -> SavedFile:
    commit = None
    newer = file.buffer.segments()
    attempt = fs.files.commits.unanswered(file)
    if attempt is not None and (attempt.trace.in_doubt or attempt.trace.committed):
        trace = attempt.trace
        last_commit = fs.session.last_commit_of(trace.nonce)
        committed = fs.session.is_in_view(trace) or trace.result_from(last_commit)
        commit = SavedCommit(trace.nonce, *trace.position, committed, attempt.has_appends)
        newer = file.buffer.written_since(attempt.segments)
    unsent = {segment.start for segment in newer}
    writes = []
    for segment in file.buffer:
        offset = segment.start
        for piece in segment.read(offset, segment.length):
            writes.append(SavedWrite(offset, piece, was_sent=segment.start not in unsent))
            offset += len(piece)
    return SavedFile(file.ino, file.mtime, file.append_start, file.last_inode, commit, writes)


def _with_ancestors(fs: FileSystem, view: View, inos: Iterable[int]) -> dict[int, Link | None]:
    found: dict[int, Link | None] = {}
    left = sorted(inos)
    while left:
        if (ino := left.pop()) not in found:
            place = found[ino] = fs.known_places.place_of(ino)
            if (inode := _cached_inode(view, ino)) is not None:
                left.append(inode.parent)
            if place is not None:
                parent, _ = place
                left.append(parent)
    return found


def put_changes(fs: FileSystem, changes: UnsyncedChanges) -> None:
    """Make a file system whose session has not yet run continue with these changes."""
    for ino, place in changes.inodes.items():
        if place is not None:
            fs.known_places.note(ino, *place)
    fs.session.inherit(changes.stranded)
    for saved in changes.files:
        file = fs.files.open(saved.ino)
        file.handles -= 1  # Its buffer keeps it in the table.
        file.mtime = saved.mtime
        file.append_start = saved.append_start
        file.last_inode = saved.last_inode
        _put_writes(file, saved)
        fs.files.dirty.add(file)
        fs.files.dirty.size += file.buffer.size


def _put_writes(file: OpenFile, saved: SavedFile) -> None:
    for write in saved.writes:
        if write.was_sent:
            file.buffer.write(write.offset, write.data)
    sent = file.buffer.segments()
    if saved.commit is not None and sent:
        trace = CommitTrace()
        trace.note_sending(saved.commit.nonce, saved.commit.number, saved.commit.position)
        trace.committed = saved.commit.committed
        file.failures.reply_lost(CommitInDoubt(trace, sent, saved.commit.has_appends))
    for write in saved.writes:
        if not write.was_sent:
            file.buffer.write(write.offset, write.data)
