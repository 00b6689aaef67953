"""Gives the keys in a strict keyspace's volume another prefix, while no keyspace uses the volume.

The values stay in their files, so the volume keeps its encryption and all other settings. One
prefix may begin with the other, and a key then does not show whether it has been changed. There are
therefore two passes, each of which can be repeated until the next begins.
"""

from collections.abc import Callable
from functools import partial

from dfs.base.ids import ROOT_INO
from dfs.client.filesystem import FileSystem
from dfs.client.keys.strict import PAGE_STEP, XATTR, KeyRecord, file_name, record_of
from dfs.client.kv import MAX_KEY
from dfs.client.posix.attributes import set_xattr
from dfs.errors import InvalidArgument
from dfs.volume import items
from dfs.volume.view import Txn

_CHANGED = b"changed-"  # begins the name of a file between the passes
_GROUP = items.group(ROOT_INO, items.ENTRY)


def with_prefix(key: bytes, old: bytes, new: bytes) -> bytes:
    """Replace the prefix of a key. Raises `InvalidArgument` if the result is too long."""
    if len(changed := new + key[len(old) :]) > MAX_KEY:
        raise InvalidArgument(
            f"with the new prefix, the key {key!r:.60} would have more than {MAX_KEY} bytes: choose"
            " a shorter prefix"
        )
    return changed


async def change_keys(fs: FileSystem, old: bytes, new: bytes) -> None:
    """The first pass. Raises `InvalidArgument` if a key would be too long."""

    def change(txn: Txn, name: bytes, ino: int, record: KeyRecord) -> bytes | None:
        if name != file_name(record.key) or not record.key.startswith(old):
            return None
        changed = record._replace(key=with_prefix(record.key, old, new))
        now = fs.session.cluster.clock.time_ns()
        write = partial(set_xattr, txn, ino, XATTR, changed.encode(), now)
        fs.namespace.change_xattrs(txn, ino, [XATTR], write)
        return _CHANGED + file_name(changed.key)

    await _rename_all(fs, change)


async def name_files(fs: FileSystem) -> None:
    """The second pass, which gives each file the name of its new key."""

    def final(_txn: Txn, name: bytes, _ino: int, record: KeyRecord) -> bytes | None:
        return file_name(record.key) if name == _CHANGED + file_name(record.key) else None

    await _rename_all(fs, final)


async def _rename_all(
    fs: FileSystem, new_name: Callable[[Txn, bytes, int, KeyRecord], bytes | None]
) -> None:
    """A renamed file may be visited again, and `new_name` must then return None."""

    def step(after: bytes, txn: Txn, is_open: Callable[[int], bool]) -> bytes:
        now, buckets = fs.session.cluster.clock.time_ns(), [*txn.scan(_GROUP, after, PAGE_STEP)]
        for _, bucket in buckets:
            for name, ino, _ in items.decode_entries(bucket):
                record = record_of(txn, ino)
                if record is not None and (new := new_name(txn, name, ino, record)):
                    fs.namespace.rename(txn, ROOT_INO, name, ROOT_INO, new, now, is_open)
        return buckets[-1][0] if buckets else b""

    cursor = b""
    while cursor := await fs.publish(partial(step, cursor)):
        pass
