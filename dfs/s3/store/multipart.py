"""Multipart uploads. Part N of an upload is the file `/.dfs-s3/UPLOAD/N`.

An upload is in progress while its directory has a record. Completing or aborting removes the
record, and then the directory in as many transactions as that needs.

The directory belongs to root and has mode 0700. Completion joins the extents of the parts in an
unnamed file, and the publishing transaction also ends the upload. The object counts twice in the
volume's usage until the parts are deleted, but completion does not need that quota.

A *record* is an extended attribute (see `records`). `STAGING` is the directory `.dfs-s3`. A *draft*
is content that no key shows until it is published.
"""

import hashlib
import logging
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

import trio

from dfs.client.cluster.agreed_time import median_offsets
from dfs.client.filesystem import ROOT
from dfs.client.posix import listing
from dfs.client.posix.attributes import Attr
from dfs.client.posix.permissions import FilePermissions, get_permissions
from dfs.errors import FsError
from dfs.s3.errors import S3Error
from dfs.s3.store import records
from dfs.s3.store.keys import (
    BEYOND,
    STAGING,
    KeyPath,
    common_prefix,
    parse_key,
    possible_path,
    shown,
)
from dfs.s3.store.listing import BATCH, read_each
from dfs.s3.store.name_index import Entries, NameIndex, NameIndexes
from dfs.s3.store.objects import ALWAYS, Body, Condition, ObjectInfo
from dfs.s3.store.reading import OpenObject, require_unchanged
from dfs.s3.store.records import MAX_PARTS, ObjectRecord, UploadInfo
from dfs.s3.store.sharing import SourceRange
from dfs.s3.store.tree import IsOpen, ObjectTree
from dfs.s3.store.writing import open_draft, replace_record
from dfs.volume.view import Txn

__all__ = ["MAX_PARTS", "ChosenPart", "MultipartUploads", "PartInfo", "UploadInfo", "UploadPage"]

log = logging.getLogger(__name__)

ORIGIN = "origin"  # the header of a part that was copied from the object that it will replace
RESTRICTED = 0o1000  # in the mode of a part whose permissions the object must take over
MIN_PART = 5 << 20  # bytes of each part except the last
EXPIRY = 7 * 86400 * 10**9  # nanoseconds after the last part
MAX_CLOCK_LEAD = 3600 * 10**9  # nanoseconds by which an upload may expire early
_UPLOAD_ID = re.compile(r"[0-9a-f]{32}")  # the start time, then random bits
_STAGING_PATH = KeyPath((STAGING,), is_dir=True)
_PART_NAME = re.compile(rb"[0-9]{5}")


class PartInfo(NamedTuple):
    """An uploaded part. Copied parts and those of encrypted volumes have no stored checksums."""

    number: int
    size: int
    mtime: int
    etag: str
    checksums: dict[str, str]


@dataclass(frozen=True, slots=True)
class ChosenPart:
    """A part as the client names it when it completes an upload."""

    number: int
    etag: str
    checksums: dict[str, str] = field(default_factory=dict)


class UploadPage(NamedTuple):
    """A page of uploads. `next_after` is the (key, upload ID) that continues the listing."""

    uploads: list[UploadInfo]
    prefixes: list[bytes]
    next_after: tuple[bytes, str] | None


CombineChecksums = Callable[[UploadInfo, list[PartInfo]], dict[str, str]]


class MultipartUploads:
    """The multipart uploads of a bucket. Methods that take an upload ID raise NoSuchUpload."""

    def __init__(self, tree: ObjectTree, indexes: NameIndexes) -> None:
        self._tree = tree
        self._indexes = indexes
        self._by_key = NameIndexes(tree.fs.session, _upload_names)
        self._session = tree.fs.session

    async def create(
        self,
        key: bytes,
        headers: dict[str, str],
        checksum_algorithm: str = "",
        checksum_type: str = "",
    ) -> UploadInfo:
        """Start an upload."""
        tree = self._tree
        path = parse_key(key)
        now = self._tree.now()
        records.check_headers(headers)
        upload_id = f"{now:016x}{self._session.cluster.random.getrandbits(64):016x}"
        upload = UploadInfo(key, upload_id, now, headers, checksum_algorithm, checksum_type)
        directory = _directory(upload_id)

        def op(txn: Txn, _is_open: IsOpen) -> None:
            tree.check_writable(txn, path, ALWAYS)
            tree.check_writable(txn, directory, ALWAYS)
            # The owner of new files may have no access to the file that the parts will become.
            ino = tree.make_directories(txn, directory.names, 0o700, ROOT)
            write = partial(records.write_upload, txn, ino, upload)
            tree.fs.namespace.change_xattrs(txn, ino, [records.UPLOAD_XATTR], write)

        await tree.change(op)
        return upload

    async def get(self, key: bytes, upload_id: str) -> UploadInfo:
        """Describe an upload."""
        return (await self._tree.read(partial(self._require, key, upload_id)))[1]

    def _find(self, txn: Txn, upload_id: str) -> tuple[Attr, UploadInfo] | None:
        if not _UPLOAD_ID.fullmatch(upload_id):
            return None
        attr = self._tree.find(txn, _directory(upload_id))
        upload = records.read_upload(txn, attr.ino, upload_id) if attr else None
        return (attr, upload) if attr and upload else None

    def _require(self, key: bytes, upload_id: str, txn: Txn) -> tuple[Attr, UploadInfo]:
        found = self._find(txn, upload_id)
        if found is None or found[1].key != key:
            raise S3Error(
                "NoSuchUpload",
                f"The key {shown(key)} has no upload with this ID. It may have been completed or"
                " aborted, or it has expired.",
            )
        return found

    def _end(self, key: bytes, upload_id: str, txn: Txn) -> None:
        records.end_upload(txn, self._require(key, upload_id, txn)[0].ino)

    async def _read_all[A, T](self, read: Callable[[Txn, A], T], arguments: Sequence[A]) -> list[T]:
        def op(at: int, txn: Txn) -> list[T]:
            return read_each(partial(read, txn), arguments[at : at + BATCH])

        found: list[T] = []
        for at in range(0, len(arguments), BATCH):
            found += await self._session.read(partial(op, at))
            await trio.lowlevel.checkpoint()
        return found

    # ------------------------------------------------------------------ parts

    async def put_part(self, key: bytes, upload_id: str, number: int, body: Body) -> PartInfo:
        """Store or replace a part."""
        await self.get(key, upload_id)
        async with open_draft(self._tree, _part_path(upload_id, number)) as draft:
            await draft.write(body, body.length)
            record = ObjectRecord(body.md5.hex(), {}, body.checksums)
            info = await draft.publish(record, partial(self._require, key, upload_id))
        return _part_info(number, info)

    async def copy_part(
        self, key: bytes, upload_id: str, number: int, source: OpenObject, start: int, end: int
    ) -> PartInfo:
        """Store the bytes [start, end) of an object as a part. Raises InvalidRange."""
        if not 0 <= start <= end <= source.info.size:
            raise S3Error(
                "InvalidRange", f"The range is not within the source's {source.info.size} bytes."
            )
        await self.get(key, upload_id)
        async with open_draft(self._tree, _part_path(upload_id, number)) as draft:
            if permissions := await source.restrictions(self._tree.default_permissions):
                permissions = permissions._replace(mode=permissions.mode | RESTRICTED)
            await draft.copy(source, start, end)
            copies_own_key = self._tree.is_at(source.fs, source.info.key, key)
            origin = (
                {ORIGIN: _origin(records.version_of(source.attr), start)} if copies_own_key else {}
            )
            # `ObjectTree.set_record` replaces the empty ETag with one that is derived from the
            # inode.
            record = ObjectRecord("", origin, {})
            require = partial(self._require, key, upload_id)
            info = await draft.publish(record, require, permissions, is_part=True)
        return _part_info(number, info)

    def _find_part(self, directory: int, txn: Txn, number: int) -> tuple[Attr, PartInfo] | None:
        attr = self._tree.child(txn, directory, b"%05d" % number)
        return (attr, _part_info(number, records.describe(txn, b"", attr))) if attr else None

    async def parts(
        self, key: bytes, upload_id: str, after: int = 0, limit: int = 1000
    ) -> tuple[list[PartInfo], bool]:
        """Return the parts with numbers above `after`, and whether more follow."""
        directory, _ = await self._tree.read(partial(self._require, key, upload_id))
        names = (await self._indexes.get(directory.ino)).page(b"0", MAX_PARTS)
        numbers = [n for n in map(int, filter(_PART_NAME.fullmatch, names)) if n > after]
        found = await self._read_all(partial(self._find_part, directory.ino), numbers[:limit])
        return [part[1] for part in found if part], 0 < limit < len(numbers)

    # ------------------------------------------------------------------ ending

    async def complete(
        self,
        key: bytes,
        upload_id: str,
        chosen: Sequence[ChosenPart],
        condition: Condition = ALWAYS,
        checksums: CombineChecksums | None = None,
    ) -> ObjectInfo:
        """Join the parts into the object, by reference. A refused upload stays in progress.

        `checksums` computes those of the object, and may raise. A repeated call succeeds as long as
        the object is unchanged, because a client repeats a request whose response was lost.
        """
        tree = self._tree
        path = parse_key(key)
        try:
            upload, found = await self._check_parts(key, upload_id, chosen)
            parts = [part for _, part in found]
            record = _joined_record(upload, parts, checksums(upload, parts) if checksums else {})
            files = [attr for attr, _ in found]
            end = partial(self._end, key, upload_id)
            version = await self._copied_version(path, files)
            info = (
                await replace_record(tree, path, version, record, condition, end)
                if version
                else None
            )
            if info is None:
                async with open_draft(tree, path, condition) as draft:
                    await draft.join(tree.fs, [SourceRange(key, a, 0, a.size) for a in files])
                    info = await draft.publish(record, end, await self._restrictions(key, files))
        except S3Error:
            # An earlier or concurrent call may have completed this upload, which is a success.
            current = await tree.read(lambda txn: tree.info(txn, key, tree.find(txn, path)))
            if current is None or not upload_id or current.upload_id != upload_id:
                raise
            info = current
        await self._remove(upload_id)
        return info

    async def _copied_version(self, path: KeyPath, parts: Sequence[Attr]) -> tuple[int, ...] | None:
        """Return the version of the object if the parts are a copy of all of it.

        Clients change the metadata of a large object in this way.
        """
        attr = await self._session.read(partial(self._tree.find, path=path))
        if attr is None or not attr.is_file or attr.size != sum(part.size for part in parts):
            return None

        def origin(txn: Txn, part: Attr) -> str | None:
            return records.describe(txn, b"", part).headers.get(ORIGIN)

        version = records.version_of(attr)
        starts = accumulate((part.size for part in parts[:-1]), initial=0)
        expected = [_origin(version, start) for start in starts]
        return version if await self._read_all(origin, parts) == expected else None

    async def _restrictions(self, key: bytes, parts: Sequence[Attr]) -> FilePermissions | None:
        """Return the permissions of the copied parts.

        If they differ, the object is private to the owner of all those parts, or else to root.
        """

        def read(txn: Txn, part: Attr) -> FilePermissions:
            require_unchanged(txn, part, key)
            return get_permissions(txn, part.ino)

        found = set(await self._read_all(read, [part for part in parts if part.mode & RESTRICTED]))
        if len(found) > 1:
            owners = {each.uid for each in found}
            uid = owners.pop() if len(owners) == 1 else ROOT.uid
            return FilePermissions(uid, ROOT.gid, 0o600, None)
        return found.pop() if found else None

    async def _check_parts(
        self, key: bytes, upload_id: str, chosen: Sequence[ChosenPart]
    ) -> tuple[UploadInfo, list[tuple[Attr, PartInfo]]]:
        directory, upload = await self._tree.read(partial(self._require, key, upload_id))
        numbers = [part.number for part in chosen]
        if not numbers:
            raise S3Error("InvalidRequest", "An upload needs at least one part.")
        if any(a >= b for a, b in pairwise(numbers)):
            raise S3Error("InvalidPartOrder", "List the parts in ascending order of their numbers.")
        stored = await self._read_all(partial(self._find_part, directory.ino), numbers)
        parts = [_check_part(*pair) for pair in zip(chosen, stored, strict=True)]
        for _, part in parts[:-1]:
            if part.size < MIN_PART:
                raise S3Error(
                    "EntityTooSmall",
                    f"Part {part.number} has {part.size} bytes. Each part except the last needs at"
                    f" least {MIN_PART}.",
                )
        return upload, parts

    async def abort(self, key: bytes, upload_id: str) -> None:
        """End an upload and delete its parts."""
        await self._tree.change(lambda txn, _: self._end(key, upload_id, txn))
        await self._remove(upload_id)

    async def clean_up(self) -> None:
        """Delete the uploads that have expired, and the remains of those that have ended."""
        # Without the root, the list has the inode of the staging directory, or is empty.
        staging = await self._tree.read(lambda txn: self._tree.directories(txn, [STAGING])[1:])
        if not staging:
            return
        if (await median_offsets(self._session.cluster)).low < -MAX_CLOCK_LEAD:
            log.warning("no upload is deleted, because the clock of this machine is ahead")
            return

        def page(cookie: int, txn: Txn) -> Sequence[listing.Name]:
            return [*listing.names(txn, staging[0], cookie, BATCH, ())]

        cookie = 0  # the position in the directory; an entry is (name, cookie, inode, kind)
        while entries := await self._session.read(partial(page, cookie)):
            cookie = entries[-1][1]
            ids = [*filter(_UPLOAD_ID.fullmatch, (entry[0].decode("latin-1") for entry in entries))]
            for upload_id, live in zip(ids, await self._read_all(self._is_live, ids), strict=True):
                if not live:
                    await self._remove(upload_id)

    def _is_live(self, txn: Txn, upload_id: str) -> bool:
        found = self._find(txn, upload_id)
        return found is not None and self._tree.now() - found[0].mtime < EXPIRY

    async def _remove(self, upload_id: str) -> None:
        """Delete the directory of an upload that has ended or expired, in batches."""
        tree = self._tree
        path = _directory(upload_id)

        def remove_some(txn: Txn, is_open: IsOpen) -> bool:
            directory = tree.find(txn, path)
            if directory is None or self._is_live(txn, upload_id):
                return False
            records.end_upload(txn, directory.ino)
            names = [entry[0] for entry in listing.names(txn, directory.ino, 0, BATCH, ())]
            for name in names:
                tree.fs.namespace.unlink(txn, directory.ino, name, tree.now(), is_open)
            tree.delete(txn, path, ALWAYS, is_open)  # only if it is empty
            return len(names) >= BATCH

        try:
            while await tree.commit(remove_some):
                pass
        except FsError as e:
            log.warning("the parts of upload %s cannot be deleted yet: %s", upload_id, e)

    # ------------------------------------------------------------------ listing

    async def list(
        self,
        prefix: bytes = b"",
        delimiter: bytes = b"",
        after_key: bytes = b"",
        after_id: str = "",
        limit: int = 1000,
    ) -> UploadPage:
        """List uploads by key and start time. Without `after_id`, skip all those of `after_key`.

        A listing of uploads uses a second cache of names, in which an upload's name is its key and
        ID. The first listing reads all uploads, and later pages read only the uploads that they
        return or that have changed.
        """
        staging = await self._tree.read(lambda txn: self._tree.find(txn, _STAGING_PATH))
        if staging is None or limit <= 0:
            return UploadPage([], [], None)
        index = await self._by_key.get(staging.ino)
        # "~" sorts after every upload ID, and the appended NUL excludes the name itself.
        first = max(prefix, _index_name(after_key, after_id or "~") + b"\0")
        rows: dict[tuple[bytes, str], UploadInfo | None] = {}  # None marks a common prefix
        while first != BEYOND and len(rows) <= limit:
            # A delimiter can make all names after the first one irrelevant.
            count = 1 if delimiter else min(BATCH, limit + 1 - len(rows))
            uploads, first = await self._session.read(
                partial(self._look_up, index, prefix, first, count)
            )
            for upload in uploads:
                if group := common_prefix(upload.key, prefix, delimiter):
                    first = group + BEYOND
                    if group > after_key:
                        rows[group, ""] = None
                else:
                    rows[upload.key, upload.id] = upload
            await trio.lowlevel.checkpoint()
        page = [*rows][:limit]
        return UploadPage(
            [*filter(None, map(rows.get, page))],
            [key for key, upload_id in page if not upload_id],
            page[-1] if len(rows) > limit else None,
        )

    def _look_up(
        self, index: NameIndex, prefix: bytes, first: bytes, count: int, txn: Txn
    ) -> tuple[Sequence[UploadInfo], bytes]:
        """Return the uploads that have the next names, and the name at which to continue."""
        names = [n for n in index.page(first, count) if n.partition(b"\0")[0].startswith(prefix)]

        def look_up(name: bytes) -> UploadInfo | None:
            key, _, upload_id = name.partition(b"\0")
            found = self._find(txn, upload_id.decode())
            return found[1] if found and found[1].key == key else None

        uploads = read_each(look_up, names)
        index.discard([name for name, upload in zip(names, uploads, strict=True) if not upload])
        return [*filter(None, uploads)], names[-1] + b"\0" if len(names) == count else BEYOND


def _index_name(key: bytes, upload_id: str) -> bytes:
    """Return a name that sorts like (key, ID), because no key contains NUL."""
    return key + b"\0" + upload_id.encode(errors="replace")


def _upload_names(txn: Txn, entries: Entries) -> list[bytes]:
    uploads = read_each(lambda e: records.read_upload(txn, e[1], e[0].decode("latin-1")), entries)
    return [_index_name(u.key, u.id) for u in uploads if u and possible_path(u.key)]


def _directory(upload_id: str) -> KeyPath:
    return KeyPath((STAGING, upload_id.encode()), is_dir=True)


def _part_path(upload_id: str, number: int) -> KeyPath:
    if not 1 <= number <= MAX_PARTS:
        raise S3Error("InvalidArgument", f"A part number must be between 1 and {MAX_PARTS}.")
    return KeyPath((*_directory(upload_id).names, b"%05d" % number))


def _origin(version: tuple[int, ...], start: int) -> str:
    """The value of `ORIGIN`: the version of the source, and the part's offset in it."""
    return " ".join(map(str, (*version, start)))


def _part_info(number: int, info: ObjectInfo) -> PartInfo:
    return PartInfo(number, info.size, info.mtime, info.etag, info.checksums)


def _check_part(chosen: ChosenPart, stored: tuple[Attr, PartInfo] | None) -> tuple[Attr, PartInfo]:
    """Compare a part with the client's description, which also supplies missing checksums."""
    if stored is not None:
        attr, part = stored
        checksums = chosen.checksums | part.checksums
        if part.etag == chosen.etag and chosen.checksums.items() <= checksums.items():
            return attr, part._replace(checksums=checksums)
    raise S3Error(
        "InvalidPart",
        f"Part {chosen.number} is missing or has another ETag or checksum. Upload it again.",
    )


def _joined_record(
    upload: UploadInfo, parts: Sequence[PartInfo], checksums: dict[str, str]
) -> ObjectRecord:
    """Build the object's record. Its ETag is the MD5 of the parts' digests, and their number."""
    digests = bytes.fromhex("".join(part.etag[:32] for part in parts))
    etag = f"{hashlib.md5(digests, usedforsecurity=False).hexdigest()}-{len(parts)}"
    runs = tuple((size, len([*run])) for size, run in groupby(part.size for part in parts))
    return ObjectRecord(etag, upload.headers, checksums, runs, upload.id)
