"""Marks that tie the record of an S3 object to the file's content in a way that holds at any site.

    user.dfs.s3.content      "S3C" 1 | 16 bytes of a hash of the record and the file's extents
    user.dfs.s3.content.HEX  empty; HEX is such a mark for the same data in other chunks

The gateway writes the first. A site adds one of the second kind when it converts arriving chunks to
its own redundancy. Each has a name of its own, so that the marks of several sites do not conflict.

COMPAT(0.3): the mark is not part of the record, because that release ignores a longer record.
"""

from collections.abc import Mapping

from dfs.base.codec import pack
from dfs.base.hashing import digest
from dfs.volume import items
from dfs.volume.view import Txn

OBJECT_XATTR = b"user.dfs.s3"
CONTENT_XATTR, CONTENT_MAGIC = b"user.dfs.s3.content", b"S3C\x01"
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
    if not (first := xattr_value(txn, ino, CONTENT_XATTR)):
        return False
    mark = content_mark(txn, ino, originals)
    return mark == first or txn.get(items.xattr_key(ino, _further_name(mark))) is not None


def mark_converted(txn: Txn, ino: int, originals: Mapping[bytes, bytes]) -> None:
    """Add a mark for the file's extents if the record applied before their conversion."""
    if is_marked(txn, ino, originals):
        add_mark(txn, ino)


def add_mark(txn: Txn, ino: int) -> None:
    """Declare that the record applies to the file's present extents."""
    name = _further_name(content_mark(txn, ino))
    txn.put(items.xattr_key(ino, name), items.encode_xattr(b""))


def xattr_value(txn: Txn, ino: int, name: bytes) -> bytes:
    """The value of an extended attribute, or b"" if it is absent."""
    item = txn.get(items.xattr_key(ino, name))
    return b"" if item is None else items.decode_xattr(item)


def _further_name(mark: bytes) -> bytes:
    return CONTENT_XATTR + b"." + mark.hex().encode()
