"""Marks that tie the record of an S3 object to the file's content in a way that holds at any site.

    user.dfs.s3.content      "S3C" 1 | 16 bytes of a hash of the record and the file's extents
    user.dfs.s3.content.HEX  empty; HEX is such a mark for the same data in other chunks

The gateway writes the first. A site adds one of the second kind when it converts arriving chunks to
its own redundancy. Each has a name of its own, so that the marks of several sites do not conflict.
A rewrite replaces the one that applied before it. Sites do not share that removal, because another
site may still have those extents.

COMPAT(0.3): the mark is not part of the record, because that release ignores a longer record.
"""

from collections.abc import Mapping

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.volume import items
from dfs.volume.view import Txn

OBJECT_XATTR = b"user.dfs.s3"
CONTENT_XATTR, CONTENT_MAGIC = b"user.dfs.s3.content", b"S3C\x01"
FURTHER_PREFIX = CONTENT_XATTR + b"."
MAX_EXTENTS = 4096  # that a request reads to recognize a copy of an object


def content_mark(txn: Txn, ino: int, originals: Mapping[bytes, bytes] | None = None) -> bytes:
    """The mark of a file, or b"" if it is too large.

    `originals` maps values of extents to those that they had before a conversion.
    """
    extents = txn.scan(items.group(ino, items.EXTENT), limit=MAX_EXTENTS + 1)
    if len(extents) > MAX_EXTENTS:
        return b""
    originals = originals or {}
    by_offset = [(key[-8:], originals.get(value, value)) for key, value in extents]
    return CONTENT_MAGIC + digest(pack((xattr_value(txn, ino, OBJECT_XATTR), by_offset)))[:16]


def is_marked(txn: Txn, ino: int, originals: Mapping[bytes, bytes] | None = None) -> bool:
    """Whether the file has the content for which its record was written."""
    return bool(valid_mark(txn, ino, originals))


def valid_mark(txn: Txn, ino: int, originals: Mapping[bytes, bytes] | None = None) -> bytes:
    """The `content_mark` if the file has it, and otherwise b""."""
    if not (first := xattr_value(txn, ino, CONTENT_XATTR)):
        return b""
    mark = content_mark(txn, ino, originals)
    return mark if mark == first or txn.get(_further_key(ino, mark)) is not None else b""


def mark_converted(txn: Txn, ino: int, originals: Mapping[bytes, bytes]) -> None:
    """Add a mark for the file's extents if the record applied before their conversion."""
    renew_mark(txn, ino, valid_mark(txn, ino, originals), removes_old=False)


def renew_mark(txn: Txn, ino: int, old: bytes, *, removes_old: bool) -> None:
    """Mark the present extents of a file, if it had the `valid_mark` `old` before a rewrite.

    COMPAT(0.5): its sites would share the removal, so `removes_old` must wait for the upgrade.
    """
    if old and (new := content_mark(txn, ino)) not in (old, b""):
        txn.put(_further_key(ino, new), items.encode_xattr(b""))
        if removes_old and txn.get(key := _further_key(ino, old)) is not None:
            txn.delete(key)


def xattr_value(txn: Txn, ino: int, name: bytes) -> bytes:
    """The value of an extended attribute, or b"" if it is absent."""
    item = txn.get(items.xattr_key(ino, name))
    return b"" if item is None else items.decode_xattr(item)


def _further_key(ino: int, mark: bytes) -> bytes:
    return items.xattr_key(ino, FURTHER_PREFIX + mark.hex().encode())
