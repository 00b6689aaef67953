"""The extended attributes in which objects and uploads keep what a file does not have.

    user.dfs.s3         "S3O" 1 | msgpack (version, ETag, headers, checksums, part runs, upload ID)
    user.dfs.s3.content see `dfs.client.posix.object_marks`
    user.dfs.s3.upload  "S3U" 1 | msgpack (key, initiated, headers, checksum algorithm and type)
    user.dfs.s3.parent  "S3P" 1 | msgpack (uid, gid, mode[, hash of the ACLs]) of a directory that a
                        gateway created, or msgpack () if it has outlived the deletion of its key

`version` is the file's (inode, dataver, size, mtime) when the record was written. README.md says
when a record applies. Users of a mount can set any value, so a malformed record counts as absent.

`dataver` is the inode's counter of changes to its data. A *part run* is (size, count), and stands
for consecutive parts of a multipart upload that have the same size.
"""

import re
from typing import NamedTuple

from dfs.base.codec import pack, unpack
from dfs.base.hashing import digest
from dfs.client.posix import acl
from dfs.client.posix.attributes import Attr, get_inode, set_xattr
from dfs.client.posix.object_marks import (
    CONTENT_XATTR,
    OBJECT_XATTR,
    content_mark,
    is_marked,
    xattr_value,
)
from dfs.errors import RemoteProtocolError
from dfs.s3.errors import S3Error
from dfs.s3.store.objects import ObjectInfo
from dfs.volume import items
from dfs.volume.view import Txn

OBJECT_MAGIC = b"S3O\x01"
OBJECT_XATTRS = OBJECT_XATTR, CONTENT_XATTR
UPLOAD_XATTR, UPLOAD_MAGIC = b"user.dfs.s3.upload", b"S3U\x01"
PARENT_XATTR, PARENT_MAGIC = b"user.dfs.s3.parent", b"S3P\x01"
MAX_HEADERS = 16 << 10  # encoded bytes
MAX_PARTS = 10_000
MAX_RUNS = 4000  # more sizes of parts do not fit into an extended attribute
EMPTY_MD5 = "d41d8cd98f00b204e9800998ecf8427e"
_OBJECT_FIELDS = 6
_ETAG = re.compile(r"[0-9a-f]{32}(-[0-9]{1,5})?")
_CHECKSUM = re.compile(r"[0-9A-Za-z+/=]+(-[0-9]{1,5})?")
_CONTROL = re.compile(r"[\0\r\n]")


class ObjectRecord(NamedTuple):
    """The fields of an `ObjectInfo` that the inode does not provide."""

    etag: str
    headers: dict[str, str]
    checksums: dict[str, str]
    part_runs: tuple[tuple[int, int], ...] = ()
    upload_id: str = ""


class UploadInfo(NamedTuple):
    """A multipart upload in progress. `initiated` is in nanoseconds."""

    key: bytes
    id: str
    initiated: int
    headers: dict[str, str]
    checksum_algorithm: str
    checksum_type: str


def check_headers(headers: dict[str, str]) -> None:
    """Raise MetadataTooLarge or InvalidArgument if a record cannot hold the headers."""
    if not _is_text_map(headers):
        raise S3Error("InvalidArgument", "A header contains NUL or a line break.")
    if (size := len(pack(headers))) > MAX_HEADERS:
        raise S3Error(
            "MetadataTooLarge", f"The headers take {size} bytes; the limit is {MAX_HEADERS}."
        )


def version_of(attr: Attr) -> tuple[int, int, int, int]:
    """Identify a file's content. `dataver` alone repeats in copies and after a rollback."""
    return attr.ino, attr.dataver, attr.size, attr.mtime


def opaque_etag(attr: Attr) -> str:
    """Derive an ETag from the inode. The suffix tells clients that it is not an MD5 digest.

    The hash includes the ctime, because `dataver` repeats after a rollback and programs can set the
    mtime. As a result, `chmod` or `rename` also changes such an ETag.
    """
    return digest(pack((*version_of(attr), attr.ctime))).hex()[:32] + "-1"


def write_object(txn: Txn, attr: Attr, record: ObjectRecord, now: int) -> None:
    """Store the record of a file whose content is complete, or of a directory."""
    if len(record.part_runs) > MAX_RUNS:
        record = record._replace(part_runs=())
    set_xattr(txn, attr.ino, OBJECT_XATTR, OBJECT_MAGIC + pack((version_of(attr), *record)), now)
    if not attr.is_dir and (mark := content_mark(txn, attr.ino)):
        set_xattr(txn, attr.ino, CONTENT_XATTR, mark, now)


def has_record(txn: Txn, ino: int) -> bool:
    """Whether the inode was written as an object."""
    return txn.get(items.xattr_key(ino, OBJECT_XATTR)) is not None


def mark_parent(txn: Txn, ino: int, now: int) -> None:
    """Record that a gateway created this directory to hold keys."""
    set_xattr(txn, ino, PARENT_XATTR, PARENT_MAGIC + pack(_ownership(txn, ino)), now)


def is_parent(txn: Txn, ino: int) -> bool:
    """Whether a gateway has created or hidden a directory, and it was not put as an object."""
    return txn.get(items.xattr_key(ino, PARENT_XATTR)) is not None and not has_record(txn, ino)


def is_implicit(txn: Txn, ino: int) -> bool:
    """COMPAT(0.6): whether a directory exists only for its keys, with its first permissions."""
    return is_as_created(txn, ino) and not has_record(txn, ino)


def is_as_created(txn: Txn, ino: int) -> bool:
    """Whether a gateway has created a directory, and its permissions have not changed since."""
    return bool(_read(txn, ino, PARENT_XATTR, PARENT_MAGIC) == _ownership(txn, ino))


def mark_deleted_key(txn: Txn, ino: int, now: int) -> None:
    """Record that a directory is no object, even while it is empty."""
    set_xattr(txn, ino, PARENT_XATTR, PARENT_MAGIC + pack(()), now)


def is_deleted_key(txn: Txn, ino: int) -> bool:
    """Whether `mark_deleted_key` has marked a directory."""
    return bool(_read(txn, ino, PARENT_XATTR, PARENT_MAGIC) == ())


def _ownership(txn: Txn, ino: int) -> tuple[int | bytes, ...]:
    inode = get_inode(txn, ino)
    found = inode.uid, inode.gid, inode.mode
    acls = [xattr_value(txn, ino, name) for name in (acl.ACCESS, acl.DEFAULT)]
    return (*found, digest(pack(acls))[:16]) if any(acls) else found


def describe(txn: Txn, key: bytes, attr: Attr) -> ObjectInfo:
    """Describe a file or directory, with the parts of its record that still apply."""
    stored, record = _read_object(txn, attr.ino)
    if attr.is_dir:
        return ObjectInfo(key, 0, attr.btime, EMPTY_MD5, record.headers, record.checksums)
    version = version_of(attr)
    # The whole record applies if the file is unchanged, or if it is a copy whose content mark
    # proves that it has the same data. If only half of the version matches, only the headers apply.
    touched = stored[:2] == version[:2]  # the same inode and dataver, as after `touch`
    copied = stored[2:] == version[2:]  # the same size and mtime, as in a copy
    if stored != version and not (copied and is_marked(txn, attr.ino)):
        record = ObjectRecord(opaque_etag(attr), record.headers if touched or copied else {}, {})
    if record.part_runs and sum(size * count for size, count in record.part_runs) != attr.size:
        record = record._replace(part_runs=())
    return ObjectInfo(key, attr.size, attr.mtime, *record)


def etag_of(txn: Txn, attr: Attr) -> str:
    """Return a file's ETag. Unlike `describe`, this skips the rest of a record that is current."""
    record = _read(txn, attr.ino, OBJECT_XATTR, OBJECT_MAGIC)
    if record is None:
        return opaque_etag(attr)
    if type(record) is tuple and len(record) == _OBJECT_FIELDS and record[0] == version_of(attr):
        etag = record[1]
        if type(etag) is str and _ETAG.fullmatch(etag):
            return etag
    return describe(txn, b"", attr).etag


def _read_object(txn: Txn, ino: int) -> tuple[tuple[int, ...], ObjectRecord]:
    """Return the stored version and the record. Both are empty if there is no valid record."""
    match _read(txn, ino, OBJECT_XATTR, OBJECT_MAGIC):
        case (tuple(version), str(etag), dict(headers), dict(checksums), tuple(runs), str(upload)):
            texts = _is_text_map(headers) and _is_text_map(checksums)
            digests = texts and all(map(_CHECKSUM.fullmatch, checksums.values()))
            if digests and _ETAG.fullmatch(etag) and _are_runs(runs):
                return version, ObjectRecord(etag, headers, checksums, runs, upload)
    return (), ObjectRecord("", {}, {})


def write_upload(txn: Txn, ino: int, upload: UploadInfo) -> None:
    """Store the record of an upload on its directory."""
    value = UPLOAD_MAGIC + pack((upload.key, *upload[2:]))
    set_xattr(txn, ino, UPLOAD_XATTR, value, upload.initiated)


def read_upload(txn: Txn, ino: int, upload_id: str) -> UploadInfo | None:
    """Return the upload of a directory, or None if it has ended."""
    match _read(txn, ino, UPLOAD_XATTR, UPLOAD_MAGIC):
        case (bytes(key), int(initiated), dict(headers), str(algorithm), str(kind)):
            if _is_text_map(headers):
                return UploadInfo(key, upload_id, initiated, headers, algorithm, kind)
    return None


def end_upload(txn: Txn, ino: int) -> None:
    """Remove the record of an upload, which turns its directory into garbage."""
    txn.delete(items.xattr_key(ino, UPLOAD_XATTR))


def _read(txn: Txn, ino: int, name: bytes, magic: bytes) -> object:
    """Decode an attribute; None if it is absent, has another magic or is malformed."""
    value = xattr_value(txn, ino, name)
    try:
        return unpack(value[len(magic) :]) if value.startswith(magic) else None
    except RemoteProtocolError:
        return None


def _is_text_map(found: dict[str, str]) -> bool:
    return all(
        type(text) is str and not _CONTROL.search(text) for text in (*found, *found.values())
    )


def _are_runs(runs: tuple[object, ...]) -> bool:
    pairs = [run for run in runs if type(run) is tuple and [*map(type, run)] == [int, int]]
    if len(pairs) < len(runs):
        return False
    return all(min(run) >= 0 for run in pairs) and sum(count for _, count in pairs) <= MAX_PARTS
