"""`UnsyncedChanges` as a sequence of small records, each of which is one MessagePack array.

This is a stored format. A record is a `SavedRecord`, followed by the fields that `encode` shows.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum, unique
from itertools import batched
from typing import Any

from dfs.client.saved.changes import SavedCommit, SavedFile, SavedWrite, UnsyncedChanges
from dfs.client.session.commit.stranded import StrandedChanges, StrandedOperation
from dfs.volume.gaps import OmittedPart, Step
from dfs.volume.grants.locks import LockTarget, RangeLock
from dfs.volume.items import ADMIN_INO
from dfs.volume.localtxn import CopiedRange, LocalTxn
from dfs.volume.trees import node as tree_node
from dfs.volume.trees.nodecache import ALL, NodeCache
from dfs.volume.view import View

ITEMS_PER_RECORD = 32  # An item has at most about 512 KiB.


@unique
class SavedRecord(IntEnum):
    """The kinds of records. `SESSION` comes first, and each `WRITE` follows its `FILE`."""

    SESSION = 1
    LOCK = 2
    OPERATION = 3
    CHUNK = 4  # that only the client is sure to have
    FILE = 5
    WRITE = 6
    INODE = 7  # see `UnsyncedChanges.inodes`
    # The session's view, from which a reintegration learns what the changes were based on.
    TREE_NODE = 8
    DELETED_RANGE = 9
    ITEMS = 10
    QUEUED_EFFECT = 11  # see `dfs.volume.gaps`
    OMITTED_PART = 12


def encode(changes: UnsyncedChanges) -> Iterator[Sequence[object]]:
    """Yield the records."""
    stranded = changes.stranded
    view = stranded.view
    yield (
        SavedRecord.SESSION,
        {
            "client_name": changes.client_name,
            "admitted_at": changes.admitted_at,
            "exclusive": changes.exclusive,
            "timeline": changes.timeline,
            "from_log": changes.from_log,
            "sid": stranded.sid,
            "nonce": stranded.nonce,
            "last_sent": stranded.last_sent,
            "since": stranded.since,
            "had_write_lease": stranded.had_write_lease,
            "had_commit_in_flight": stranded.had_commit_in_flight,
            "in_doubt": stranded.in_doubt,
            "has_conflict": stranded.has_conflict,
            "root": view.root,
            "seq": view.seq,
            "salt": view.salt,
        },
    )
    for target, lock in stranded.locks:
        yield SavedRecord.LOCK, target, lock
    for op in stranded.operations:
        txn = op.txn
        fields = op.number, op.size, txn.changes, txn.ranges, txn.seen, txn.copied
        yield SavedRecord.OPERATION, *fields
    for chunk_id, parts in stranded.retained.items():
        yield SavedRecord.CHUNK, chunk_id, b"".join(parts)
    for file in changes.files:
        yield (
            SavedRecord.FILE,
            file.ino,
            file.mtime,
            file.append_start,
            file.last_inode,
            file.commit,
        )
        for write in file.writes:
            yield SavedRecord.WRITE, *write
    for ino, place in changes.inodes.items():
        yield SavedRecord.INODE, ino, place
    yield from _encode_view(view, sorted({ADMIN_INO, *changes.inodes}))


def _encode_view(view: View, inos: list[int]) -> Iterator[Sequence[object]]:
    for data in _cached_nodes(view.nodes, view.root, inos):
        yield SavedRecord.TREE_NODE, data
    changed, ranges = view.applied_changes()
    for start, end in ranges:
        yield SavedRecord.DELETED_RANGE, start, end
    for some in batched(changed.items(), ITEMS_PER_RECORD, strict=False):
        yield SavedRecord.ITEMS, dict(some)
    for group, steps in view.gaps.items():
        for seq, step in steps:
            if not isinstance(step, OmittedPart):
                yield SavedRecord.QUEUED_EFFECT, group, seq, step
            elif step.effects is None:
                yield SavedRecord.OMITTED_PART, group, seq, step.sid
            else:
                for effect in step.effects[group]:
                    yield SavedRecord.QUEUED_EFFECT, group, seq, effect


def _cached_nodes(nodes: NodeCache, name: bytes, inos: list[int]) -> Iterator[bytes]:
    """Yield the cached nodes of a tree that can have items of these inodes, which are sorted.

    Garbage collection may delete the tree before the changes are applied.
    """
    if not inos or name not in nodes:
        return
    node = nodes.get(name)
    yield tree_node.encode(node.level, node.keys, node.values)
    first = 0
    for last_key, child in zip(node.keys, node.values, strict=True) if node.level else ():
        last_ino = int.from_bytes(last_key[:8])  # Its items may go on in the next child.
        yield from _cached_nodes(nodes, child, inos[first : bisect_left(inos, last_ino + 1)])
        first = bisect_left(inos, last_ino)


def decode(records: Iterable[Sequence[Any]]) -> UnsyncedChanges:
    """Rebuild the changes from records whose checksum is right."""
    remaining = iter(records)
    _, session = next(remaining)
    view = View(NodeCache(ALL), session["root"], session["seq"], session["salt"])
    retained: dict[bytes, list[bytes]] = {}
    stranded = StrandedChanges(
        sid=session["sid"],
        nonce=session["nonce"],
        view=view,
        operations=[],
        last_sent=session["last_sent"],
        since=session["since"],
        had_write_lease=session["had_write_lease"],
        had_commit_in_flight=session["had_commit_in_flight"],
        locks=[],
        was_due=True,  # Every write is checked, so that a conflict leaves a copy of it.
        retained=retained,
        in_doubt=session["in_doubt"],
        has_conflict=session["has_conflict"],
    )
    changes = UnsyncedChanges(
        client_name=session["client_name"],
        admitted_at=session["admitted_at"],
        exclusive=session["exclusive"],
        timeline=session["timeline"],
        stranded=stranded,
        files=[],
        inodes={},
        from_log=session["from_log"],
    )
    for record in remaining:
        match record:
            case SavedRecord.LOCK, target, lock:
                stranded.locks.append((LockTarget(*target), RangeLock(*lock)))
            case SavedRecord.OPERATION, number, size, changed, ranges, seen, copied:
                txn = LocalTxn(view)
                txn.changes = changed
                txn.ranges = [*ranges]
                txn.seen = seen
                txn.copied = copied and CopiedRange(*copied)
                stranded.operations.append(StrandedOperation(number, txn, size, time=0.0))
            case SavedRecord.CHUNK, chunk_id, data:
                retained[chunk_id] = [data]
            case SavedRecord.FILE, ino, mtime, append_start, last_inode, sent:
                commit = sent and SavedCommit(*sent)
                changes.files.append(SavedFile(ino, mtime, append_start, last_inode, commit, []))
            case SavedRecord.WRITE, offset, data, was_sent:
                changes.files[-1].writes.append(SavedWrite(offset, data, was_sent))
            case SavedRecord.INODE, ino, place:
                changes.inodes[ino] = place
            case _:
                _decode_into_view(view, record)
    return changes


def _decode_into_view(view: View, record: Sequence[Any]) -> None:
    step: Step
    match record:
        case SavedRecord.TREE_NODE, data:
            view.nodes.add({tree_node.node_id(data): data})
        case SavedRecord.DELETED_RANGE, start, end:
            view.commit_local({}, [(start, end)], 0)
        case SavedRecord.ITEMS, changed:
            view.commit_local(changed, (), 0)
        case SavedRecord.QUEUED_EFFECT, group, seq, effect:
            step = seq, effect
            view.gaps.setdefault(group, []).append(step)
        case SavedRecord.OMITTED_PART, group, seq, sid:
            step = seq, OmittedPart(seq, sid, (group,))
            view.gaps.setdefault(group, []).append(step)
        case _:
            raise ValueError(f"unknown record of the kind {record[0]}")
