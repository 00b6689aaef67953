"""`Bucket`: the S3 operations on one open volume."""

from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial

from dfs.client.filesystem import ROOT, FileSystem
from dfs.client.posix.namespace import Caller
from dfs.s3.errors import S3Error
from dfs.s3.store.emptiness import find_content
from dfs.s3.store.keys import parse_key, possible_path
from dfs.s3.store.listing import ObjectPage, PageWalk
from dfs.s3.store.multipart import MultipartUploads
from dfs.s3.store.name_index import NameIndexes
from dfs.s3.store.objects import ALWAYS, Body, Condition, ObjectInfo
from dfs.s3.store.reading import OpenObject, find_object, open_object
from dfs.s3.store.records import ObjectRecord, check_headers, version_of
from dfs.s3.store.tree import UMASK, IsOpen, ObjectTree
from dfs.s3.store.writing import open_draft, replace_record
from dfs.volume.view import Txn

DELETE_BATCH = 25  # keys per transaction; each can remove 511 directories


class Bucket:
    """The objects of a volume. Create one for each `FileSystem`, and share it between tasks.

    A change is atomic, and durable when its method returns. Refusals are `S3Error` and change
    nothing. After `FsError` EIO or a cancellation, the change may or may not have happened.
    """

    def __init__(self, fs: FileSystem, owner: Caller = ROOT, umask: int = UMASK) -> None:
        """`fs` must be read-only or opened with `delegate=False`. `owner` owns new files."""
        if not fs.read_only and (fs.session.delegates or fs.session.exclusive):
            raise ValueError("a bucket needs a session without write leases: use delegate=False")
        self._tree = ObjectTree(fs, owner, umask)
        self._indexes = NameIndexes(fs.session)
        self.uploads = MultipartUploads(self._tree, self._indexes)

    async def head(self, key: bytes) -> ObjectInfo:
        """Describe an object. Raises NoSuchKey."""
        return (await find_object(self._tree, key))[1]

    def open(self, key: bytes) -> AbstractAsyncContextManager[OpenObject]:
        """Open an object for the duration of a `with` block. Raises NoSuchKey."""
        return open_object(self._tree, key)

    async def put(
        self, key: bytes, body: Body, headers: dict[str, str], condition: Condition = ALWAYS
    ) -> ObjectInfo:
        """Create or replace an object. A refusal can come before the body is read to its end."""
        check_headers(headers)
        async with open_draft(self._tree, parse_key(key), condition) as draft:
            await draft.write(body, body.length)
            return await draft.publish(ObjectRecord(body.md5.hex(), headers, body.checksums))

    async def copy(
        self,
        source: OpenObject,
        key: bytes,
        headers: dict[str, str] | None = None,
        condition: Condition = ALWAYS,
    ) -> ObjectInfo:
        """Copy an object of any bucket. Without `headers`, the copy has those of the source.

        A copy onto itself changes only the headers.
        """
        info = source.info
        headers = info.headers if headers is None else headers
        check_headers(headers)
        record = ObjectRecord(info.etag, headers, info.checksums, info.part_runs)
        path = parse_key(key)
        if self._tree.is_at(source.fs, info.key, key) and not path.is_dir:
            version = version_of(source.attr)
            if changed := await replace_record(self._tree, path, version, record, condition):
                return changed
        async with open_draft(self._tree, path, condition) as draft:
            restrictions = await source.restrictions(self._tree.default_permissions)
            await draft.copy(source, 0, info.size)
            return await draft.publish(record, permissions=restrictions)

    async def delete(self, key: bytes, condition: Condition = ALWAYS) -> None:
        """Delete an object if it exists."""
        (error,) = await self.delete_many([(key, condition)])
        if error is not None:
            raise error

    async def delete_many(self, keys: Sequence[tuple[bytes, Condition]]) -> list[S3Error | None]:
        """Delete objects, and return the refusal or None for each."""

        def delete_batch(at: int, txn: Txn, is_open: IsOpen) -> list[S3Error | None]:
            return [self._try_delete(txn, *each, is_open) for each in keys[at : at + DELETE_BATCH]]

        if any(condition.if_match is not None for _, condition in keys):
            await self._tree.refresh()  # an ETag depends on times, which never conflict
        results: list[S3Error | None] = []
        for at in range(0, len(keys), DELETE_BATCH):
            results += await self._tree.change(partial(delete_batch, at))
        return results

    def _try_delete(
        self, txn: Txn, key: bytes, condition: Condition, is_open: IsOpen
    ) -> S3Error | None:
        try:
            if path := possible_path(key):
                self._tree.delete(txn, path, condition, is_open)
        except S3Error as e:
            return e
        return None

    async def find_content(self) -> bytes | None:
        """Return a path that prevents the deletion of the bucket, if there is one."""
        return await find_content(self._tree)

    async def clean_up(self) -> None:
        """Delete expired uploads, and the parts that a killed gateway had yet to delete."""
        if not self._tree.fs.read_only:
            await self.uploads.clean_up()

    async def list(
        self, prefix: bytes = b"", delimiter: bytes = b"", after: bytes = b"", limit: int = 1000
    ) -> ObjectPage:
        """List the keys and common prefixes that start with `prefix` and sort after `after`."""
        return await PageWalk(self._tree, self._indexes, prefix, delimiter, after).run(limit)
