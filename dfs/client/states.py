"""The rows of the system volume that list the restore points of each volume.

A restore point (`State`) is a volume's tree at one journal entry. History retains restore points by
a policy, and may expire them early when space is short. A *snapshot* is a named restore point that
stays until it is deleted. GC keeps everything that a listed restore point refers to. The functions
here run in transactions on the system volume.
"""

import re
from datetime import UTC, datetime
from typing import NamedTuple

from dfs.volume import items
from dfs.volume.view import Txn

PIN_TIME = "%Y%m%dT%H%M%SZ"
_PIN = re.compile(r"(?:sending|reading|discarded)-until-(\d{8}T\d{6}Z)-[0-9a-f]+")


READING = "reading"  # prefix of readers' pins
DISCARDED = "discarded"  # prefix of the pins that hold versions which lost a conflict
INTERNAL = "."  # prefix of the rows that retain the trees of `dfs.geo`
CLUSTER_BACKUP = "cluster backup policy "  # and its name: the creator of its snapshots


class State(NamedTuple):
    """A restore point of a volume. `name` is empty unless it is a snapshot."""

    seq: int  # of the last journal entry in it
    time: int  # ns
    root: bytes  # of its tree; b"" is the empty one
    name: str = ""
    made_by: tuple[str, ...] = ()  # the writers since the previous restore point, or the creator


def until(name: str) -> int | None:
    """When a pin (`history/pins.py`) expires, by its name, in ns; None for any other snapshot."""
    match = _PIN.fullmatch(name)
    try:
        end = datetime.strptime(match[1] if match else "", PIN_TIME).replace(tzinfo=UTC)
    except ValueError:  # a user's snapshot may have any name
        return None
    return int(end.timestamp()) * 10**9


def pin_name(use: str, end: int, suffix: str) -> str:
    """The name of a pin that expires at the time `end` (ns). `suffix` is hexadecimal."""
    return f"{use}-until-{datetime.fromtimestamp(end // 10**9, UTC).strftime(PIN_TIME)}-{suffix}"


def is_readers(name: str) -> bool:
    """Whether a snapshot name is that of a reader's pin."""
    return name.startswith(f"{READING}-") and until(name) is not None


def is_backup_base(state: State) -> bool:
    """Whether a backup of the cluster made a snapshot, which must not keep its volume alive."""
    return any(creator.startswith(CLUSTER_BACKUP) for creator in state.made_by)


def is_partial(name: str) -> bool:
    """Whether a snapshot holds only discarded versions, instead of a state of the volume."""
    return name.startswith(f"{DISCARDED}-") and until(name) is not None


def history(txn: Txn, volume_id: bytes) -> list[State]:
    """Return the restore points in a volume's history, oldest first."""
    found = []
    for key, value in txn.scan_range(*_numbers(volume_id)):
        time, root, writers = items.decode_state(value)
        found.append(State(int.from_bytes(key[-8:], "big"), time, root, made_by=writers))
    return found


def _numbers(volume_id: bytes) -> tuple[bytes, bytes]:
    start = items.state_key(volume_id, 0)
    return start, start[:-8] + b"\xff" * 8


def put_history(txn: Txn, volume_id: bytes, state: State) -> None:
    """Add a restore point to the history."""
    value = items.encode_state(state.time, state.root, state.made_by)
    txn.put(items.state_key(volume_id, state.seq), value)


def drop_history(txn: Txn, volume_id: bytes, seq: int) -> None:
    """Expire a restore point of the history."""
    txn.delete(items.state_key(volume_id, seq))


def snapshots(txn: Txn, volume_id: bytes) -> list[State]:
    """The snapshots of a volume, by name."""
    return [state for state in named_trees(txn, volume_id) if not state.name.startswith(INTERNAL)]


def named_trees(txn: Txn, volume_id: bytes) -> list[State]:
    """The snapshots of a volume, and its internal trees, which are no states of the volume."""
    start, end = _names(volume_id)
    return [_snapshot(key[len(start) :], value) for key, value in txn.scan_range(start, end)]


def _names(volume_id: bytes) -> tuple[bytes, bytes]:
    start = items.snapshot_key(volume_id, b"")
    return start, start + b"\xff" * (items.MAX_NAME + 1)


def count(txn: Txn, volume_id: bytes) -> int:
    """Return the number of a volume's snapshots."""
    return len(txn.scan_range(*_names(volume_id)))


def snapshot(txn: Txn, volume_id: bytes, name: str) -> State | None:
    """The snapshot of that name, if there is one."""
    value = txn.get(items.snapshot_key(volume_id, name.encode()))
    return None if value is None else _snapshot(name.encode(), value)


def _snapshot(name: bytes, value: bytes) -> State:
    seq, time, root, made_by = items.decode_snapshot(value)
    return State(seq, time, root, name.decode(), (made_by,))


def is_kept(txn: Txn, volume_id: bytes, state: State) -> bool:
    """Whether a restore point that was read earlier is still listed."""
    if state.name:
        found = snapshot(txn, volume_id, state.name)
        return found is not None and found.root == state.root
    return txn.get(items.state_key(volume_id, state.seq)) is not None


def names(txn: Txn, volume_id: bytes, root: bytes) -> bool:
    """Whether any restore point of the volume has this root."""
    return any(
        state.root == root for state in (*history(txn, volume_id), *snapshots(txn, volume_id))
    )


def put_snapshot(txn: Txn, volume_id: bytes, state: State) -> None:
    """Add a restore point as a snapshot under its name."""
    value = items.encode_snapshot(state.seq, state.time, state.root, "".join(state.made_by[:1]))
    txn.put(items.snapshot_key(volume_id, state.name.encode()), value)


def drop_snapshot(txn: Txn, volume_id: bytes, name: str) -> None:
    """Delete a snapshot. GC then frees the data that only it referenced."""
    txn.delete(items.snapshot_key(volume_id, name.encode()))


def drop_all(txn: Txn, volume_id: bytes) -> None:
    """Remove all restore points of a deleted volume."""
    for start, end in (_numbers(volume_id), _names(volume_id)):
        for key, _ in txn.scan_range(start, end):
            txn.delete(key)
